import CRDT
import JSON

/// The events of one owner in a segment of the archive.
struct SegmentShare: Sendable {
    /// Summaries stay in memory, so each names only this many owners. The smaller ones are added up as `others`.
    static let maximumPerSegment = 32

    let owner: Name
    var count = 0
    var bytes = 0

    /// Divides the `size` of a segment among the owners of its events, in proportion to their JSON.
    static func shares(of events: [ArchivedEvent], size: Int) -> [SegmentShare] {
        var (byWriter, total) = ([[UInt8]: DocumentMap.Usage](), 0)
        for event in events {
            byWriter[event.writer, default: .init()].add(.init(count: 1, bytes: event.json.count))
            total += event.json.count
        }
        var byOwner: [Name: DocumentMap.Usage] = [:]
        for (writer, used) in byWriter { byOwner[Owner(writer: writer).name, default: .init()].add(used) }
        let all = byOwner.map {
            SegmentShare(owner: $0.key, count: $0.value.count, bytes: $0.value.bytes * size / total)
        }
        .sorted { ($1.bytes, $0.owner) < ($0.bytes, $1.owner) }
        guard all.count > maximumPerSegment else { return all }
        let others = all.dropFirst(maximumPerSegment - 1).reduce(SegmentShare(owner: "others")) {
            SegmentShare(owner: $0.owner, count: $0.count + $1.count, bytes: $0.bytes + $1.bytes)
        }
        return all.prefix(maximumPerSegment - 1) + [others]
    }

    func encode(into out: inout [UInt8]) {
        out.append(text: owner.text)
        out.append(varint: UInt64(count))
        out.append(varint: UInt64(bytes))
    }
}

extension SegmentShare {
    init(_ cursor: inout ByteCursor, _ encoded: RawSpan) throws(DecodeError) {
        owner = Name(try cursor.text(encoded, limit: DocumentMap.maximumNameBytes))
        (count, bytes) = (try cursor.count(encoded, limit: 1 << 30), try cursor.count(encoded, limit: 1 << 30))
    }
}
