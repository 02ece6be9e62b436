import CRDT
import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// `GET /api/blobs/{digest}`: sends the file once the core has replied that the caller may read it and that it is here.
///
/// The `BlobReader` verifies each chunk before it is sent, and reports damage to the core. The request is then repeated,
/// which waits for a peer's copy, and the body continues where it stopped. If that fails after the response has begun,
/// the connection is closed, so a client never takes a part for the whole.
final class Download: ClientTransfer {
    /// The loop checks the caller again after this many bytes.
    private static let stepBytes = 8 << 20
    private static let maximumRepairs = 3

    private var reader: BlobReader?
    /// The bytes that are left to send; nil until the response has begun.
    private var rest: Range<Int>?
    private var repairs = 0

    override func start() {
        side.feed(.request(call.id, call.request, by: call.credential, after: call.clock, ack: .local), RawSpan())
    }

    override func take(_ reply: Reply, _ bytes: RawSpan) -> Bool {
        guard reply.status == 200, let digest = BlobDigest(call.request.parameters.path["digest"] ?? "") else {
            guard rest != nil else { return super.take(reply, bytes) }
            breakOff()
            return true
        }
        side.recordResponse(call.connection, status: reply.status)
        switch call.client {
        case .exchange: load(digest)
        case .http where rest != nil: work({ [self] in reader = try store.open(digest) }, then: send)
        case .http(let method):
            var lines = HTTPHeaderLines()
            if !reply.tokens.clock.isEmpty { lines.add("Hypha-Clock", bytes.extracting(reply.tokens.clock)) }
            if !reply.tokens.lost.isEmpty { lines.add("Hypha-Clock-Lost", bytes.extracting(reply.tokens.lost)) }
            open(digest, method, lines)
        }
        return true
    }

    override func closeFile() { reader = nil }

    override func fail(_ cause: any Error) {
        if cause is BlobError, repairs < Self.maximumRepairs {
            repairs += 1
            // The core receives the reader's report before this step ends.
            work(closeFile, then: start)
        } else if rest == nil {
            super.fail(cause)
        } else {
            breakOff()
        }
    }

    /// Ends a response that has begun. Returning the socket early closes the connection.
    private func breakOff() {
        transfers.counters.failed += 1
        end()
    }

    // MARK: - To an adapter

    private func load(_ digest: BlobDigest) {
        var contents: [UInt8] = []
        work { [store] in
            let reader = try store.open(digest)
            let (size, limit) = (reader.header.info.size, APIRequest.maximumBlobBytes)
            guard size <= limit else {
                throw Refusal(.tooLarge, "the blob has more than \(limit) bytes; download it from /api/blobs/\(digest)")
            }
            contents = try reader.readAll()
        } then: { [self] in
            transfers.counters.downloadedBytes += contents.count
            end()
            side.exchanges.answered(call.id, status: 200, .null, bytes: contents)
        }
    }

    // MARK: - Over HTTP

    private func open(_ digest: BlobDigest, _ method: HTTPMethod, _ lines: HTTPHeaderLines) {
        var headers = Dictionary(uniqueKeysWithValues: call.request.parameters.headers.entries)
        var response = Head(lines: lines)
        // Ranges are defined only for `GET` (RFC 9110, section 14.2).
        if method == .head { headers["Range"] = nil }
        work { [self] in
            let reader = try store.open(digest)
            self.reader = reader
            try response.describe(reader.header, for: headers)
            // Damage in the first chunk can still get an error response.
            if !response.body.isEmpty { _ = try reader.read(response.body) }
        } then: { [self] in
            let hasBody = side.server.beginResponse(
                call.connection, status: response.status, headers: response.lines, length: response.body.count)
            guard hasBody else { return end() }
            rest = response.body
            borrowSocket(then: send)
        }
    }

    private func send() {
        let before = rest?.count ?? 0
        work { [self] in
            guard let socket, let reader else { return }
            while let range = rest, !range.isEmpty, before - range.count < Self.stepBytes {
                let piece = try reader.read(range)
                try socket.send(piece)
                rest = range.dropFirst(piece.count)
            }
        } then: { [self] in
            transfers.counters.downloadedBytes += before - (rest?.count ?? 0)
            guard rest?.isEmpty == false else { return end() }
            try side.accounts.checkAgain(self)
            send()
        }
    }

    private struct Head {
        var lines: HTTPHeaderLines
        var status: UInt16 = 200
        var body = 0..<0

        mutating func describe(_ blob: BlobHeader, for request: [String: String]) throws(Refusal) {
            let (tag, size) = ("\"\(blob.info.digest)\"", blob.info.size)
            switch RangeSelection(request, tag: tag, size: size) {
            case .whole: body = 0..<size
            case .part(let range):
                (status, body) = (206, range)
                lines.add("Content-Range", "bytes \(range.lowerBound)-\(range.upperBound - 1)/\(size)")
            case .notModified: status = 304
            case .preconditionFailed:
                throw Refusal(.preconditionFailed, "If-Match: the blob's tag is \(tag); send that, or no condition")
            case .unsatisfiable:
                let error = NodeError(.rangeNotSatisfiable, "Range: the blob has \(size) bytes; request some of those")
                throw Refusal(error: error, header: ("Content-Range", "bytes */\(size)"))
            }
            if status != 304 { lines.add("Content-Type", blob.mediaType) }
            lines.add("ETag", tag)
            lines.add("Accept-Ranges", "bytes")
            // A cache must ask again, because the blob may have been erased or the caller's token revoked.
            lines.add("Cache-Control", "private, no-cache")
            // An uploader chooses the media type, so a browser must never run a blob as a page of this node.
            lines.add("Content-Disposition", "attachment")
            lines.add("Content-Security-Policy", "default-src 'none'; sandbox")
        }
    }
}
