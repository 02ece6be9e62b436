import API
import NodeCore
import Transport

/// Finds the endpoint for a path and a method. The path templates form a tree of segments, which is made once.
///
/// A written-out segment is preferred to `{name}`, and that to `{name...}`. The first template that fits is used, even
/// if another one would serve the method.
struct Router: Sendable {
    /// All routes of a node.
    static let whole = Router(Route.endpoints)
    /// All routes, and the echo for conformance tests.
    static let withEcho = Router(Route.endpoints + [Route.echoEndpoint])

    /// An endpoint, with what is worked out once for all of its requests.
    struct Entry: Sendable {
        let endpoint: Endpoint<Route>
        /// The names in the path template, in order.
        let names: [String]
        /// The index in `labels` under which requests are counted.
        let label: UInt8
        /// The parameters that the query may have, and those of them that take several values; nil where what is not known is
        /// ignored.
        let parameters: (known: [String], lists: [String])?
        /// The members that the body may have; nil if it may have others.
        let members: [String]?

        init(_ endpoint: Endpoint<Route>, label: UInt8) {
            let operation = endpoint.operation
            (self.endpoint, self.label, names) = (endpoint, label, operation.pathNames)
            guard !operation.tag.isSoorma else {
                (parameters, members) = (nil, nil)
                return
            }
            let common = operation.commonParameters.compactMap { key in
                Reference.parameters.first { $0.key == key }?.parameter
            }
            let all = (operation.parameters + common).filter { $0.place == .query }
            parameters = (all.map(\.name), all.filter(\.isList).map(\.name))
            members = operation.body.map { $0.schema.closedMembers(NodeCore.schemas) } ?? []
        }
    }

    /// A path that is served.
    struct Match {
        fileprivate let entries: [Entry]
        /// Where the values of the path template are, still percent-encoded.
        fileprivate let values: [Range<Int>]

        /// The value of the header `Allow`.
        var allow: String {
            let order: [Method] = [.get, .post, .put, .patch, .delete]
            let methods = order.filter { method in entries.contains { $0.endpoint.operation.method == method } }
            return (methods.map { $0 == .get ? "GET, HEAD" : $0.rawValue } + ["OPTIONS"]).joined(separator: ", ")
        }

        /// Whether Soorma's SDKs use this path.
        var isSoorma: Bool { entries.contains { $0.endpoint.operation.tag.isSoorma } }

        /// The endpoint for a method, and the decoded values of the path by their names.
        func entry(_ method: Method, _ bytes: RawSpan) -> (entry: Entry, values: [String: String])? {
            guard let entry = entries.first(where: { $0.endpoint.operation.method == method }) else { return nil }
            var named: [String: String] = [:]
            for (name, range) in zip(entry.names, values) { named[name] = PercentEncoding.decode(bytes, range) }
            return (entry, named)
        }
    }

    /// What may follow the first segments of a path.
    private struct Node: Sendable {
        var words: [(text: [UInt8], node: Int)] = []
        /// The node behind `{name}`.
        var one: Int?
        /// Templates that go on with `{name...}`: the words behind it, the longest list first, and the index in
        /// `places`.
        var several: [(tail: [[UInt8]], place: Int)] = []
        /// The index in `places` of a template that ends here.
        var place: Int?
    }

    private var nodes = [Node()]
    /// The endpoints of each path template, one for each method.
    private var places: [[Entry]] = []
    /// The values of the metrics label `route`. 0 is for requests that reach no route.
    private(set) var labels = ["other", "preflight"]
    static let preflightLabel: UInt8 = 1
    /// `POST /api/events`, which most requests of a busy node are.
    private(set) var postEvent: (request: AnyRequest, label: UInt8)?

    init(_ endpoints: [Endpoint<Route>]) {
        for endpoint in endpoints { add(endpoint) }
    }

    private mutating func add(_ endpoint: Endpoint<Route>) {
        let operation = endpoint.operation
        if !labels.contains(operation.tag.label) { labels.append(operation.tag.label) }
        let label = UInt8(labels.firstIndex(of: operation.tag.label)!)
        let entry = Entry(endpoint, label: label)
        // The request is always the same, as it does not depend on the query and the headers.
        if operation.method == .post, operation.path == "/api/events", !operation.tag.asksWho,
            case .ask(let request)? = try? endpoint.make([:], Query([:]), RequestHead())
        {
            postEvent = (request, label)
        }
        let parts = operation.path.split(separator: "/")
        var node = 0
        for (i, part) in parts.enumerated() {
            if part.hasSuffix("...}") {
                let tail = parts[(i + 1)...].map { Array($0.utf8) }
                if let known = nodes[node].several.first(where: { $0.tail == tail }) {
                    return places[known.place].append(entry)
                }
                nodes[node].several.append((tail, places.count))
                nodes[node].several.sort { $0.tail.count > $1.tail.count }
                return places.append([entry])
            }
            let word = Array(part.utf8)
            let next = part.first == "{" ? nodes[node].one : nodes[node].words.first { $0.text == word }?.node
            if let next {
                node = next
                continue
            }
            nodes.append(Node())
            let new = nodes.count - 1
            if part.first == "{" { nodes[node].one = new } else { nodes[node].words.append((word, new)) }
            node = new
        }
        if let place = nodes[node].place { return places[place].append(entry) }
        nodes[node].place = places.count
        places.append([entry])
    }

    /// Finds the endpoints of a path, which has to be valid percent-encoded UTF-8. A slash at its end is ignored.
    func find(_ bytes: RawSpan, _ path: Range<Int>) -> Match? {
        var segments: [Range<Int>] = []
        segments.reserveCapacity(8)
        PercentEncoding.forEachSegment(bytes, path) { segments.append($0) }
        if segments.last?.isEmpty == true { segments.removeLast() }
        var values: [Range<Int>] = []
        guard let place = find(bytes, segments[...], from: 0, &values) else { return nil }
        return Match(entries: places[place], values: values)
    }

    private func find(
        _ bytes: RawSpan, _ path: ArraySlice<Range<Int>>, from node: Int, _ values: inout [Range<Int>]
    ) -> Int? {
        guard let segment = path.first else { return nodes[node].place }
        for (text, next) in nodes[node].words where Self.matches(bytes, segment, text) {
            if let place = find(bytes, path.dropFirst(), from: next, &values) { return place }
        }
        if let next = nodes[node].one, !segment.isEmpty {
            let known = values.count
            values.append(segment)
            if let place = find(bytes, path.dropFirst(), from: next, &values) { return place }
            values.removeLast(values.count - known)
        }
        for (tail, place) in nodes[node].several where path.count > tail.count {
            let end = path.endIndex - tail.count
            let value = segment.lowerBound..<path[end - 1].upperBound
            if !value.isEmpty, zip(path[end...], tail).allSatisfy({ Self.matches(bytes, $0, $1) }) {
                values.append(value)
                return place
            }
        }
        return nil
    }

    /// Whether a segment is this word, percent-encoded or not.
    private static func matches(_ bytes: RawSpan, _ segment: Range<Int>, _ word: [UInt8]) -> Bool {
        for (i, at) in segment.enumerated() {
            let byte = bytes.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            if byte == UInt8(ascii: "%") {
                return PercentEncoding.decode(bytes, segment).map { $0.utf8.elementsEqual(word) } ?? false
            }
            guard i < word.count, word[i] == byte else { return false }
        }
        return segment.count == word.count
    }
}
