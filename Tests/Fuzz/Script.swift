import Access
import Blobs
import CRDT
import Engine
import Gossip
import JSON
import NATS
import NodeCore
import ServiceKit
import Transport

/// The target for `NodeCore.handle`. An input is a script for the clients of two nodes, one action on each line.
///
/// A line starts with two characters: the node (`0` or `1`) and the caller (`o` for the operator, `a` and `b` for the
/// agents ada and bob, `n` for a client without a token).
///
/// | then | action |
/// |---|---|
/// | `METHOD /path?query BODY` | a request to any route; `Name:value` in the query is a header |
/// | `ws JSON` | a command on the caller's `/ws` |
/// | `nats LINE` | operations of NATS, with `~` for a line break |
/// | `upload TEXT` | a blob of that size, whose digest repeats the first byte of the text |
/// | `wait MS`, `cut`, `heal`, `close` | time passes, the link breaks or returns, the caller's connections end |
struct Script: ~Copyable {
    private var pair = Pair()
    private var requests: UInt64 = 1_000
    private var sessions: Set<[Int]> = []

    private static let digest = [UInt8](repeating: 7, count: 32)

    @discardableResult static func run(_ input: [UInt8]) -> Pair.Record {
        var script = Script()
        script.pair.connect()
        for (id, name) in [("a", "ada"), ("b", "bob")] {
            let token = Request.post("/api/access/tokens").attaching(NewToken(id: id, text: id, digest: digest))
            script.send(token, #"{"subject":"\#(name)"}"#.utf8, by: .local, to: 0)
        }
        for line in input.split(separator: UInt8(ascii: "\n")).prefix(64) where line.count > 2 {
            script.perform(Array(line))
        }
        script.pair.pass(milliseconds: 100)
        return script.pair.record
    }

    private mutating func send(
        _ request: Request, _ body: some Sequence<UInt8>, by credential: Credential, to node: Int
    ) {
        requests += 1
        pair.feed(.request(RequestID(requests), request, by: credential), Array(body), to: node)
    }

    private mutating func perform(_ line: [UInt8]) {
        let (node, caller) = (Int(line[0] & 1), Array("oab".utf8).firstIndex(of: line[1]) ?? 3)
        let identity = [
            Credential.Identity.loopback, .token("a", digest: Self.digest), .token("b", digest: Self.digest), .network,
        ][caller]
        let words = line[2...].split(separator: UInt8(ascii: " "), maxSplits: 1)
        guard let verb = words.first.map({ String(decoding: $0, as: UTF8.self) }) else { return }
        let rest = Array(words.dropFirst().joined())
        let (socket, nats) = (SessionID(UInt64(caller) + 1), SessionID(UInt64(caller) + 11))
        switch verb {
        case "wait": pair.pass(milliseconds: min(UInt64(String(decoding: rest, as: UTF8.self)) ?? 0, 1 << 32))
        case "cut": pair.disconnect()
        case "heal": pair.connect()
        case "close":
            pair.feed(.sessionClosed(socket), to: node)
            pair.feed(.subjects(.closed(nats)), to: node)
            pair.feed(.requestAbandoned(RequestID(requests)), to: node)
            sessions.subtract([[node, caller, 0], [node, caller, 1]])
        case "upload":
            let digest = BlobDigest(bytes: Array(repeating: rest.first ?? 0, count: 32))
            let staged = StagedBlob(
                number: requests, info: BlobInfo(digest: digest, size: rest.count, owner: .operator))
            send(
                Request.post("/api/blobs").attaching(BlobUpload.received(staged)), [], by: Credential(nil, identity),
                to: node)
        case "ws":
            // The transport passes on only valid UTF-8.
            guard String(validating: rest, as: UTF8.self) != nil else { return }
            if sessions.insert([node, caller, 0]).inserted {
                pair.feed(.sessionOpened(socket, by: Credential(nil, identity)), to: node)
            }
            pair.feed(.sessionText(socket), rest, to: node)
        case "nats":
            if sessions.insert([node, caller, 1]).inserted {
                var client = SubjectClient()
                (client.wantsHeaders, client.wantsNoResponders) = (true, true)
                pair.feed(.subjects(.opened(nats, client, identity: identity)), to: node)
            }
            let bytes = rest.flatMap { $0 == UInt8(ascii: "~") ? [13, 10] : [$0] }
            pair.feed(.subjects(.commands(nats, Self.commands(in: bytes))), bytes, to: node)
        default:
            let parts = rest.split(separator: UInt8(ascii: " "), maxSplits: 1)
            guard let target = parts.first.flatMap({ String(validating: $0, as: UTF8.self) }),
                let (request, agent) = Self.route(verb, target)
            else { return }
            send(request, parts.dropFirst().joined(), by: Credential(agent, identity), to: node)
        }
    }

    /// Routes a request as the server does. Returns nil for one that the server would not pass to the core.
    private static func route(_ method: String, _ target: String) -> (Request, agent: Name?)? {
        let halves = target.split(separator: "?", maxSplits: 1)
        var (headers, query) = (["x-tenant-id": "t", "x-user-id": "ada"], [Substring]())
        for pair in halves.dropFirst().joined().split(separator: "&").map({ Substring($0) }) {
            let sides = pair.split(separator: ":", maxSplits: 1)
            if sides.count == 2, !sides[0].contains("=") {
                headers[sides[0].lowercased()] = String(sides[1])
            } else {
                query.append(pair)
            }
        }
        let url = "\(halves.first ?? "")?\(query.joined(separator: "&"))"
        let request = Router.standard.request(method, url) { headers[$0.lowercased()] }
        guard let endpoint = request.endpoint else { return nil }
        switch endpoint.target {
        case .exchange, .server: return nil
        case .service, .node:
            let agent = endpoint.operation.tag.readsAgent ? headers["hypha-agent"].map { Name($0) } : nil
            guard endpoint.operation.attachment == NewToken.self else { return (request, agent) }
            return (request.attaching(NewToken(id: "c", text: "c", digest: digest)), agent)
        }
    }

    private static func commands(in bytes: [UInt8]) -> [SubjectCommand] {
        var (commands, start) = ([SubjectCommand](), 0)
        while case .operation(let operation, let end) = NATSParser.read(bytes.span.bytes, from: start) {
            start = end
            switch operation {
            case .connect, .ping, .pong: commands.append(.ping)
            case .subscribe(let subject, let queue, let id):
                commands.append(.subscribe(number: UInt32(bytes[id.lowerBound]), subject: subject, queue: queue))
            case .unsubscribe(let id, let after):
                commands.append(.unsubscribe(number: UInt32(bytes[id.lowerBound]), after: after))
            case .publish(let subject, let reply, let headers, let payload):
                commands.append(
                    .publish(
                        subject: subject, reply: reply, headers: headers, payload: payload, isStored: reply.isEmpty))
            }
        }
        return commands
    }

    // MARK: - Seeds

    /// The scenarios, and for each tag of the API a script with an example of each of its routes.
    static var seeds: [[UInt8]] {
        let reference = Router.standard.reference(release: "test")
        var examples: [String: [String]] = [:]
        for operation in reference.operations {
            let path = operation.path.split(separator: "/").map { $0.first == "{" ? "ada" : $0 }.joined(separator: "/")
            let query = operation.parameters.filter { $0.place == .query && $0.isRequired }.map {
                "\($0.name)=\(reference.shown($0.schema, $0.name).plain)"
            }
            let body =
                operation.body.map { String(decoding: reference.shown($0.schema, "").encoded(), as: UTF8.self) } ?? ""
            let line = "0o \(operation.method.rawValue) /\(path)?\(query.joined(separator: "&")) \(body)"
            // Writes first, so that the reads find something.
            let isWrite = operation.method == .post || operation.method == .put
            examples[operation.tag.name, default: []].insert(
                line, at: isWrite ? 0 : examples[operation.tag.name]?.count ?? 0)
        }
        let scripts = examples.keys.sorted().map { examples[$0]!.joined(separator: "\n") }
        return (scenarios + scripts).map { Array((introduction + $0).utf8) }
    }
}
