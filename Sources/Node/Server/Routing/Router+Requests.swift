import Kit
import Engine
import JSON
import Transport

extension Router {
    /// Where a request goes, who sent it, and under which of `labels` it is counted.
    typealias Destination = (route: Route, agent: String?, label: UInt8)

    /// Finds the route of a request, or the reason why there is none.
    func route(_ head: HTTPHead, _ bytes: RawSpan, body: RawSpan) throws(Refusal) -> Destination {
        var isCoded = false
        head.eachListItem(of: "content-encoding", in: bytes) {
            isCoded = isCoded || bytes.text($0).lowercased() != "identity"
        }
        if isCoded {
            throw Refusal(
                status: 415, message: "Content-Encoding: bodies are read as they are; send this one without a coding",
                header: ("Accept-Encoding", "identity"))
        }
        let condition = (["if-match", "if-none-match"] as [StaticString]).first { head.header($0, in: bytes) != nil }
        if head.method == .post, condition == nil, head.query.isEmpty, let postEvent,
            bytes.equals(head.path.range, "/api/events"),
            Self.isType(bytes.extracting(head.contentType.range), Self.json)
        {
            return (.ask(postEvent.request), nil, postEvent.label)
        }
        if head.method == .options { return (.preflight, nil, Self.preflightLabel) }
        let path = head.path.range
        func shownPath() -> Substring { (PercentEncoding.decode(bytes, path) ?? "").prefix(128) }
        // Most paths have no escapes and need not be decoded.
        let isEncoded = path.contains { bytes.unsafeLoad(fromByteOffset: $0, as: UInt8.self) == UInt8(ascii: "%") }
        if isEncoded, PercentEncoding.decode(bytes, path).map(CombiningMarks.areFew) != true {
            throw Refusal(message: "the path is not valid percent-encoded UTF-8, or has too many combining marks")
        }
        guard let query = Query(bytes, head.query.range) else {
            throw Refusal(message: "the query is not valid percent-encoded UTF-8, or has too many combining marks")
        }
        guard let match = find(bytes, path) else {
            throw Refusal(status: 404, message: "no route \(shownPath()); see /docs for the API")
        }
        guard let method = Method(head.method), let (entry, values) = match.entry(method, bytes) else {
            let name = bytes.text(head.methodName.range).prefix(32)
            throw Refusal(
                status: 405, message: "\(name) is not served at \(shownPath()); use \(match.allow)",
                header: ("Allow", match.allow), isSoorma: match.isSoorma)
        }
        let operation = entry.endpoint.operation
        if let condition, !operation.takesConditions {
            throw Refusal(
                status: 501, message: "\(condition): conditions work on the keys of shared context alone; leave it out",
                isSoorma: operation.tag.isSoorma)
        }
        try check(query, entry)
        let (route, agent): (Route, String?)
        do {
            let read = try RequestHead(head, bytes, query, for: operation)
            (route, agent) = (try entry.endpoint.make(values, query, read), read.agent)
        } catch {
            let message = (error as? BadQuery)?.message ?? (error as? Refusal)?.message ?? "\(error)"
            let isSoorma = operation.tag.isSoorma
            throw Refusal(status: isSoorma ? 422 : 400, message: message, isSoorma: isSoorma)
        }
        // A request without its optional body needs no type either.
        if let body = operation.body, body.isRequired || !head.contentType.isEmpty {
            try checkContentType(head, bytes, operation)
        }
        if let members = entry.members { try check(body, members) }
        return (route, agent, entry.label)
    }

    /// Refuses parameters that the route does not know: a misspelt one must not be ignored.
    private func check(_ query: Query, _ entry: Entry) throws(Refusal) {
        guard let (known, lists) = entry.parameters else { return }
        if let other = query.names.filter({ !known.contains($0) }).min() {
            let names = known.isEmpty ? "this route takes none" : "the known ones are \(known.joined(separator: ", "))"
            throw Refusal(message: "query parameter \(other.prefix(64)): unknown here; \(names)")
        }
        if let twice = query.repeated.filter({ !lists.contains($0) }).min() {
            throw Refusal(message: "query parameter \(twice): stands more than once; send one value")
        }
    }

    /// Refuses members that the route does not know. What is no object at all is left to the service.
    private func check(_ body: RawSpan, _ members: [String]) throws(Refusal) {
        var unknown: String?
        try? JSONScanner.oneObject(body, "the body") { (scanner, key) throws(JSONError) in
            let name = JSONText.text(key, body)
            if !members.contains(where: { $0.utf8.elementsEqual(name.utf8) }) { unknown = unknown ?? name }
            _ = try scanner.value(body)
        }
        if let unknown {
            let known =
                members.isEmpty ? "this route takes no body" : "the body may have \(members.joined(separator: ", "))"
            throw Refusal(message: "\(unknown.prefix(64)): unknown here; \(known)")
        }
    }

    /// Refuses a body whose `Content-Type` is neither JSON nor one of the other names that the operation takes.
    private func checkContentType(
        _ head: HTTPHead, _ bytes: RawSpan, _ operation: Operation? = nil
    ) throws(Refusal) {
        let type = bytes.extracting(head.contentType.range)
        if Self.isType(type, Self.json) { return }
        if let operation, operation.otherTypes.contains(where: { Self.isType(type, Array($0.utf8)) }) { return }
        let found = head.contentType.isEmpty ? "none" : "\"\(bytes.text(head.contentType.range).prefix(64))\""
        throw Refusal(
            status: 415, message: "the body must be JSON: send Content-Type: application/json (found \(found))",
            isSoorma: operation?.tag.isSoorma ?? false)
    }

    private static let json = Array("application/json".utf8)

    /// Whether a `Content-Type` has this name, with whatever parameters.
    private static func isType(_ type: RawSpan, _ expected: [UInt8]) -> Bool {
        type.withUnsafeBytes { type in
            guard type.count >= expected.count else { return false }
            for i in 0..<expected.count where type[i] | 0x20 != expected[i] | 0x20 { return false }
            return type.count == expected.count || [0x3b, 0x20, 0x09].contains(type[expected.count])
        }
    }
}

extension Query {
    /// Nil if the query is not valid percent-encoded UTF-8.
    init?(_ bytes: RawSpan, _ query: Range<Int>) {
        var values: [String: String] = [:]
        var repeated: Set<String> = []
        var isValid = true
        PercentEncoding.forEachParameter(bytes, query) { name, value in
            let name = PercentEncoding.decode(bytes, name, plusIsSpace: true)
            let value = PercentEncoding.decode(bytes, value, plusIsSpace: true)
            guard let name, let value, CombiningMarks.areFew(in: name), CombiningMarks.areFew(in: value) else {
                return isValid = false
            }
            if let earlier = values.updateValue(value, forKey: name) {
                repeated.insert(name)
                values[name] = "\(earlier),\(value)"
            }
        }
        if !isValid { return nil }
        self.init(values, repeated: repeated)
    }
}

extension Method {
    /// The method under which a request is served. `HEAD` is `GET`: the transport leaves the body of the answer out.
    init?(_ method: HTTPMethod) {
        switch method {
        case .get, .head: self = .get
        case .post: self = .post
        case .put: self = .put
        case .patch: self = .patch
        case .delete: self = .delete
        case .options, .other: return nil
        }
    }
}
