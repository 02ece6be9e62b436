import Engine
import Gossip
import NodeCore

/// Encodes inputs and effects as numbers for the trace hash, and as text for the printed trace.
extension NodeCore.Input {
    /// The case and its id, packed into one number for the trace hash.
    var code: UInt64 {
        switch self {
        case .tick: 1
        case .request(let id, _, _, _, _): 2 ^ id.rawValue << 32
        case .sessionOpened(let id, _): 3 ^ id.rawValue << 32
        case .sessionAuthenticated(let id, _, _): 21 ^ id.rawValue << 32
        case .sessionText(let id, _): 4 ^ id.rawValue << 32
        case .sessionBinary(let id): 60 ^ id.rawValue << 32
        case .sessionClosed(let id): 5 ^ id.rawValue << 32
        case .datagram(let from): 6 ^ from.low << 32
        case .linkOpened(let id, let dialled, _): 7 ^ id.rawValue << 32 ^ (dialled == nil ? 0 : 1 << 31)
        case .reached(let address, _): 20 ^ address.low << 32
        case .networkChanged: 67
        case .systemTime: 68
        case .dialFailed(let address, _): 8 ^ address.low << 32
        case .linkFrame(let id): 9 ^ id.rawValue << 32
        case .linkDrained(let id): 10 ^ id.rawValue << 32
        case .linkClosed(let id): 11 ^ id.rawValue << 32
        case .seeds: 18
        case .settings: 19
        case .keys: 22
        case .removed: 46
        case .hosts: 48
        case .neighbours: 63
        case .prices: 66
        case .signers: 44
        case .authenticationFailed: 45
        case .processorTime: 61
        case .backgroundWork: 62
        case .leave: 12
        case .requestAbandoned(let id): 13 ^ id.rawValue << 32
        case .requestClosing(let id): 41 ^ id.rawValue << 32
        case .subjects: 42
        case .turnEnded: 14
        case .disk: 15
        case .archive(let result): 48 ^ result.ticket << 32
        case .blob: 64
        case .sessionEmptied(let id): 16 ^ id.rawValue << 32
        case .sessionOverran(let id, let mark): 17 ^ id.rawValue << 32 ^ (mark ?? 0) << 8
        }
    }

    var summary: String {
        switch self {
        case .tick: "tick"
        case .request(let id, let request, _, _, _): "request \(id.rawValue) \(request)"
        case .sessionOpened(let id, _): "session \(id.rawValue) opens"
        case .sessionAuthenticated(let id, _, _): "session \(id.rawValue) authenticates"
        case .sessionText(let id, _): "text from session \(id.rawValue)"
        case .sessionBinary(let id): "frames from gateway \(id.rawValue)"
        case .sessionClosed(let id): "session \(id.rawValue) closes"
        case .sessionEmptied(let id): "session \(id.rawValue) has drained"
        case .sessionOverran(let id, _): "session \(id.rawValue) reads too slowly"
        case .datagram(let from): "datagram from \(from)"
        case .reached(let address, _): "reached at \(address)"
        case .networkChanged: "the machine's addresses have changed"
        case .systemTime: "the system time was set"
        case .linkOpened(let id, let dialled, _): "link \(id.rawValue) \(dialled.map { "to \($0) " } ?? "")is open"
        case .dialFailed(let address, _): "no link to \(address)"
        case .linkFrame(let id): "frame on link \(id.rawValue)"
        case .linkDrained(let id): "link \(id.rawValue) drained"
        case .linkClosed(let id): "link \(id.rawValue) closed"
        case .seeds(let addresses): "seeds at \(addresses)"
        case .settings: "new settings"
        case .removed(let node): "the node at \(node.address) is removed"
        case .hosts: "the cluster's roster"
        case .prices: "the cluster's prices"
        case .neighbours: "the memory of other cores"
        case .keys(let ring): "\(ring.live.count) keys"
        case .signers(_, let signers): "\(signers.count) signers"
        case .authenticationFailed: "failed authentication"
        case .processorTime: "processor time"
        case .backgroundWork: "background work"
        case .leave: "leave"
        case .requestAbandoned(let id): "request \(id.rawValue) is abandoned"
        case .requestClosing(let id): "the client of request \(id.rawValue) may be gone"
        case .subjects: "message from a NATS client"
        case .turnEnded: "the turn ends"
        case .disk(let result): "disk: \(result)"
        case .archive(let result): "archive: \(result.summary)"
        case .blob(let result): "blobs: \(result.summary)"
        }
    }
}

extension Effect {
    var code: UInt64 {
        switch self {
        case .reply(let id, let reply, _): 21 ^ id.rawValue << 32 ^ UInt64(reply.status) << 8
        case .send(let id, _): 22 ^ id.rawValue << 32
        case .close(let id, let code, _): 23 ^ id.rawValue << 32 ^ UInt64(code) << 8
        case .setChannel(let id, let channel): 24 ^ id.rawValue << 32 ^ UInt64(channel?.rawValue ?? .max) << 8
        case .broadcast(let channel, _, let mark): 25 ^ UInt64(channel.rawValue) << 8 ^ mark << 32
        case .closeChannel(let channel): 26 ^ UInt64(channel.rawValue) << 8
        case .datagram(let to, _): 27 ^ to.low << 8
        case .dial(let address): 28 ^ address.low << 8
        case .write(let id, _): 29 ^ id.rawValue << 32
        case .hangUp(let id, let flush): 30 ^ id.rawValue << 32 ^ (flush ? 256 : 0)
        case .wake(let instant): 31 ^ instant.microseconds << 8
        case .log(let level, let text): 32 ^ UInt64(level.rawValue) << 8 ^ UInt64(text.utf8.count) << 16
        case .left: 33
        case .leaving: 37
        case .keys(let secrets): 39 ^ UInt64(secrets.sealing.rawValue) << 8
        case .resolveSeeds: 38
        case .requireVersion(let version): 66 ^ UInt64(version) << 8
        case .removed: 47
        case .spans(let spans): 49 ^ UInt64(spans.count) << 8
        case .tenants(let names): 40 ^ UInt64(names.count) << 8
        case .disk: 34
        case .archive(let job): 49 ^ job.ticket << 32
        case .blob: 65
        case .stream(let id): 35 ^ id.rawValue << 32
        case .relay(let relayed): 61 ^ relayed.connection << 32 ^ UInt64(relayed.bytes.count) << 8
        case .notify(let id): 36 ^ id.rawValue << 32
        case .message(let id, let subscription, _): 43 ^ id.rawValue << 32 ^ UInt64(subscription) << 8
        }
    }

    /// The range of the effect's payload in the output buffer, if it has one.
    var range: Range<Int>? {
        switch self {
        case .reply(_, _, let range), .send(_, let range), .message(_, _, let range), .broadcast(_, let range, _),
            .datagram(_, let range),
            .write(_, let range):
            range
        case .stream, .relay, .notify, .close, .setChannel, .closeChannel, .dial, .spans, .resolveSeeds, .hangUp, .wake,
            .keys,
            .tenants, .removed, .requireVersion,
            .log,
            .leaving,
            .left, .disk, .archive, .blob:
            nil
        }
    }

    /// A colon and the first 1,000 bytes of the payload for a client; empty for other effects.
    func text(in bytes: [UInt8]) -> String {
        switch self {
        case .reply(_, _, let range), .send(_, let range), .broadcast(_, let range, _):
            ": " + String(decoding: bytes[range].prefix(1_000).map { max($0, 0x20) }, as: UTF8.self)
        default: ""
        }
    }

    /// The printed trace omits timer effects, because there are too many.
    var isWake: Bool { if case .wake = self { true } else { false } }

    var summary: String {
        switch self {
        case .reply(let id, let reply, let body): "reply \(id.rawValue) \(reply.status) \(body.count) B"
        case .send(let id, let range): "session \(id.rawValue) gets \(range.count) B"
        case .message(let id, _, let range): "NATS client \(id.rawValue) gets \(range.count) B"
        case .close(let id, let code, let reason): "close session \(id.rawValue): \(code) \(reason)"
        case .setChannel(let id, let channel):
            "session \(id.rawValue) on channel \(channel.map { "\($0.rawValue)" } ?? "-")"
        case .broadcast(let channel, let range, _): "channel \(channel.rawValue) gets \(range.count) B"
        case .closeChannel(let channel): "channel \(channel.rawValue) ends"
        case .datagram(let to, let range): "datagram to \(to) \(range.count) B"
        case .dial(let address): "dial \(address)"
        case .requireVersion(let version): "require version \(version)"
        case .resolveSeeds: "look for the seeds"
        case .write(let id, let range): "write to link \(id.rawValue) \(range.count) B"
        case .hangUp(let id, let flush): "hang up link \(id.rawValue)\(flush ? " after the last frame" : "")"
        case .wake(let instant): "wake at \(instant)"
        case .log(let level, let text): "log \(level): \(text)"
        case .left: "left"
        case .keys(let secrets): "use the key \(secrets.sealing)"
        case .removed(let node): "remove the tenants' cores at \(node.address)"
        case .spans(let spans): "\(spans.count) bytes of spans"
        case .tenants(let tenants): "tenants: \(tenants.map { $0.id }.joined(separator: ", "))"
        case .leaving: "begins to leave"
        case .stream(let id): "request \(id.rawValue) becomes a stream"
        case .relay(let relayed): "\(relayed.connection) gets \(relayed.bytes.count) B of a model call"
        case .notify(let id): "notify when session \(id.rawValue) has drained"
        case .disk(let job): "disk: \(job.summary)"
        case .archive(let job): "archive: \(job.summary)"
        case .blob(let job): "blobs: \(job.summary)"
        }
    }
}
