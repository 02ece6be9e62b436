import CRDT
import Engine
import JSON
import ServiceKit
import Transport

/// Parses the request headers that a node uses.
extension HTTPRequestHead {
    private static let knownHeaders = ["Hypha-Ack", "Hypha-Agent", "Hypha-Clock", "Hypha-Tenant"]

    /// Refuses a misspelt `Hypha-…` header, and a second value for a header that takes one. Both would have no effect.
    @inline(__always) func checkOwnHeaders(_ bytes: RawSpan) throws(Refusal) {
        guard mayHaveName(startingWith: "hypha-") || mayHaveName(startingWith: "idempotency-key") else { return }
        try checkOwnNames(bytes)
    }

    @inline(never) private func checkOwnNames(_ bytes: RawSpan) throws(Refusal) {
        var counts = (ack: 0, agent: 0, tenant: 0, key: 0)
        var unknown: Range<Int>?
        eachName(startingWith: "hypha-", in: bytes) { name in
            if bytes.equalsIgnoringCase(name, "hypha-clock") { return }
            if bytes.equalsIgnoringCase(name, "hypha-agent") { return counts.agent += 1 }
            if bytes.equalsIgnoringCase(name, "hypha-ack") { return counts.ack += 1 }
            if bytes.equalsIgnoringCase(name, "hypha-tenant") { return counts.tenant += 1 }
            unknown = unknown ?? name
        }
        eachName(startingWith: "idempotency-key", in: bytes) { name in
            if bytes.equalsIgnoringCase(name, "idempotency-key") { counts.key += 1 }
        }
        if let unknown { throw Self.unknownHeader(String(bytes.text(unknown).lowercased().prefix(64))) }
        if counts.ack > 1 { throw Self.repeatedHeader("Hypha-Ack") }
        if counts.agent > 1 { throw Self.repeatedHeader("Hypha-Agent") }
        if counts.tenant > 1 { throw Self.repeatedHeader("Hypha-Tenant") }
        if counts.key > 1 { throw Self.repeatedHeader("Idempotency-Key") }
    }

    private static func repeatedHeader(_ name: String) -> Refusal {
        Refusal(.invalidRequest, "\(name): the header is sent twice; send one value", field: name)
    }

    private static func unknownHeader(_ name: String) -> Refusal {
        let known = knownHeaders.joined(separator: ", ")
        return Refusal(.invalidRequest, "\(name): unknown header; the known ones are \(known)", field: name)
    }

    func checkEncoding(_ bytes: RawSpan) throws(Refusal) {
        var isCoded = false
        eachListItem(of: "content-encoding", in: bytes) {
            isCoded = isCoded || bytes.text($0).lowercased() != "identity"
        }
        guard isCoded else { return }
        let message = "Content-Encoding: compressed bodies are not supported; send the body without an encoding"
        throw Refusal(
            error: NodeError(.unsupportedMediaType, message, field: "Content-Encoding"),
            header: ("Accept-Encoding", "identity"))
    }

    /// How many nodes must have a write before the response is sent: the query parameter `ack`, or else the header
    /// `Hypha-Ack`. A client may send the header with reads, too, where it has no effect.
    func ackLevel(_ bytes: RawSpan) throws(Refusal) -> AckLevel {
        func level(_ range: Range<Int>, _ name: String) throws(Refusal) -> AckLevel {
            let text = PercentEncoding.decode(bytes, range, plusIsSpace: true) ?? ""
            if let level = AckLevel(text) { return level }
            throw Refusal(
                .invalidRequest, "\(name): expected \(AckLevel.expected), found \"\(text.prefix(64))\"", field: name)
        }
        // Parse the header first, so that a malformed one is refused even if `?ack=` overrides it.
        let asked = try header("hypha-ack", in: bytes).map { (range) throws(Refusal) in try level(range, "Hypha-Ack") }
        switch method {
        case .post, .put, .patch, .delete: break
        case .get, .head, .options, .other: return .local
        }
        if let given = range(ofParameter: "ack", bytes) { return try level(given, "?ack=") }
        return asked ?? .standard
    }

    /// The last value of a query parameter, percent-decoded.
    func parameter(_ name: String, _ bytes: RawSpan) -> String? {
        range(ofParameter: name, bytes).flatMap { PercentEncoding.decode(bytes, $0, plusIsSpace: true) }
    }

    private func range(ofParameter wanted: String, _ bytes: RawSpan) -> Range<Int>? {
        guard !query.isEmpty else { return nil }
        var found: Range<Int>?
        PercentEncoding.forEachParameter(bytes, query.range) { name, value in
            if PercentEncoding.decode(bytes, name, plusIsSpace: true) == wanted { found = value }
        }
        return found
    }

    /// The client's causal token, merged from all `Hypha-Clock` headers; nil if there is none.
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
            .invalidRequest,
            "Hypha-Clock is invalid (\(problem)); send the value from a response unchanged, or several separated by "
                + "commas, or leave the header out", field: "Hypha-Clock")
    }

    /// The agent that `Hypha-Agent` or else `?agent=` names. A malformed one is refused, because a request without an
    /// agent may have an operator's rights.
    func agent(_ bytes: RawSpan, _ parameters: RequestParameters) throws(Refusal) -> Name? {
        let lengths = 1...Name.maximumBytes
        let queried = parameters.query["agent"]
        if let queried, !lengths.contains(queried.utf8.count) {
            throw Refusal(error: .badQuery("agent", "expected 1 to 1024 bytes"))
        }
        guard let header = header("hypha-agent", in: bytes) else { return queried.map { Name($0) } }
        let isPlain = header.allSatisfy { bytes.unsafeLoad(fromByteOffset: $0, as: UInt8.self) >= 0x20 }
        guard isPlain, let agent = PercentEncoding.decode(bytes, header), lengths.contains(agent.utf8.count),
            CombiningMarks.areFew(in: agent)
        else {
            throw Refusal(
                .invalidRequest, "Hypha-Agent: expected an agent's id, 1 to 1024 bytes, percent-encoded",
                field: "Hypha-Agent")
        }
        return Name(agent)
    }
}
