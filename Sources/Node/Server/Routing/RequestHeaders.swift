import Kit
import CRDT
import Engine
import JSON
import Transport

/// What the headers of a request say to a node.
extension HTTPHead {
    /// How many nodes must have a write before it is answered: the query parameter `ack`, or else the header
    /// `Hypha-Ack`. A client may send the header with reads, too, where it has no effect.
    func ackLevel(_ bytes: RawSpan) throws(Refusal) -> AckLevel {
        func level(_ range: Range<Int>, _ name: String) throws(Refusal) -> AckLevel {
            let text = PercentEncoding.decode(bytes, range, plusIsSpace: true) ?? ""
            if let level = AckLevel(text) { return level }
            throw Refusal(message: "\(name): expected \(AckLevel.expected), found \"\(text.prefix(64))\"")
        }
        switch method {
        case .post, .put, .patch, .delete: break
        case .get, .head, .options, .other: return .local
        }
        // A malformed header is a mistake even where the query overrides it.
        let asked = try header("hypha-ack", in: bytes).map { (range) throws(Refusal) in try level(range, "Hypha-Ack") }
        var given: Range<Int>?
        if !query.isEmpty {
            PercentEncoding.forEachParameter(bytes, query.range) { name, value in
                if PercentEncoding.decode(bytes, name, plusIsSpace: true) == "ack" { given = value }
            }
        }
        if let given { return try level(given, "?ack=") }
        return asked ?? .local
    }

    /// What the client has seen: all causal tokens in headers `Hypha-Clock`, merged. Nil if there is none.
    func causalToken(_ bytes: RawSpan) throws(Refusal) -> CompactVector? {
        var token: CompactVector?
        var problem: DecodeError?
        eachListItem(of: "hypha-clock", in: bytes) { range in
            do throws(DecodeError) {
                let one = try CompactVector(text: bytes.extracting(range))
                if token == nil { token = one } else { token?.merge(one) }
            } catch {
                problem = problem ?? error
            }
        }
        guard let problem else { return token }
        throw Refusal(
            message: "Hypha-Clock is no clock of an answer (\(problem)); send it back unchanged, several with commas "
                + "between them, or leave the header out")
    }
}

extension RequestHead {
    /// Reads the headers that the operation needs. A malformed agent is refused: without an agent the request would
    /// have operator rights.
    init(_ head: HTTPHead, _ bytes: RawSpan, _ query: Query, for operation: Operation) throws {
        self.init()
        func text(_ name: StaticString) -> String? { head.header(name, in: bytes).map { bytes.text($0) } }
        if operation.tag.asksWho {
            agent = try query.agent()
            if let header = head.header("hypha-agent", in: bytes) {
                agent = PercentEncoding.decode(bytes, header)
                let isPlain = header.allSatisfy { bytes.unsafeLoad(fromByteOffset: $0, as: UInt8.self) >= 0x20 }
                guard isPlain, let agent, (1...1_024).contains(agent.utf8.count), CombiningMarks.areFew(in: agent)
                else {
                    throw Refusal(message: "Hypha-Agent: expected an agent's id, 1 to 1024 bytes, percent-encoded")
                }
            }
        }
        if operation.tag.isSoorma {
            func name(_ given: String?, _ place: String) throws(Refusal) -> String? {
                guard let given, !given.isEmpty else { return nil }
                guard given.utf8.count <= 256 else { throw Refusal(message: "\(place): expected at most 256 bytes") }
                return given
            }
            let other = try name(query["user_id"], "query parameter user_id")
            user = try name(text("x-user-id"), "X-User-ID") ?? other
            tenant = try name(text("x-tenant-id"), "X-Tenant-ID")
        }
        lastEventID = text("last-event-id")
        /// The values of all headers of this name.
        func list(_ name: StaticString) -> String? {
            guard head.header(name, in: bytes) != nil else { return nil }
            var items: [String] = []
            head.eachListItem(of: name, in: bytes) { items.append(bytes.text($0)) }
            return items.joined(separator: ",")
        }
        if operation.takesConditions { (ifMatch, ifNoneMatch) = (list("if-match"), list("if-none-match")) }
        wantsPage = text("accept")?.contains("text/html") ?? false
        hasLines = text("content-type")?.lowercased().hasPrefix("application/x-ndjson") ?? false
    }
}
