import CRDT
import Gossip

extension DataFile {
    private static let chunkBytes = 1 << 20

    /// Passes a copy of this file to `write`, in pieces. `edit` may change the type and body of each record.
    func rewrite(
        from directory: inout some DataDirectory, to write: ([UInt8]) throws -> Void,
        edit: (inout Record.Kind, inout [UInt8]) throws -> Void
    ) throws {
        var reader = RecordReader(self, size: try directory.size(of: self))
        _ = try reader.preamble(&directory)
        var (out, written) = (Array(reader.window.prefix(Record.preambleBytes)), UInt64(0))
        while true {
            switch try reader.next(&directory) {
            case .end: return try write(out)
            // Damage must stay detectable, but its bytes may be those of an erased event.
            case .damage(_, let count): out += repeatElement(0xff, count: Int(count))
            case .record(var kind, let range):
                var body = Array(reader.window[reader.place(range)])
                try edit(&kind, &body)
                let start = Record.begin(kind, into: &out)
                out += body
                Record.end(start, of: number, base: written, into: &out)
            }
            reader.release()
            guard out.count >= Self.chunkBytes else { continue }
            written += UInt64(out.count)
            try write(exchange(&out, with: []))
        }
    }

    /// Copies this file without the records that `secrets` cannot decrypt. Recovery then treats their entries as lost.
    ///
    /// Each is replaced by an empty part, which keeps the count of a snapshot's parts, and has no effect elsewhere.
    package func copyReadable(
        from directory: inout some DataDirectory, _ secrets: Cluster.Secrets?, to write: ([UInt8]) throws -> Void
    ) throws {
        var seal = secrets.map { RecordSeal($0) }
        try rewrite(from: &directory, to: write) { kind, body in
            guard kind == .sealed, seal?.open(body.span.bytes) == nil else { return }
            (kind, body) = (.part, [SnapshotPart.Kind.unserved.rawValue])
        }
    }
}
