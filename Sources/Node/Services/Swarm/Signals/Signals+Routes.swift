import CRDT
import Engine
import JSON
import ServiceKit

extension Signals {
    private static let tag = Tag("Signals", label: "signals", readsAgent: false)
    private static let tooOld = "The requested time is older than the retained history."

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/signals", "List signals", about: "Ordered by scope and pattern, unless `strongest` is set.",
            tag: tag,
            needs: [.read(.scope)],
            statuses: [200: "The signals.", 410: tooOld]
        ) { (_, query: SignalQuery, tx) in try list(query, tx) }.with { $0.headers = ["Hypha-Tick"] },
        Route(
            .get, "/api/signals/{scope}/{pattern}", "Get a signal", tag: tag, needs: [.read(.scope, "{scope}")],
            statuses: [200: "The signal.", 404: "The signal does not exist, or has faded.", 410: tooOld]
        ) { (_, path: SignalPath, tx) in try read(path, tx) }.with { $0.headers = ["Hypha-Tick"] },
    ]
}

// MARK: - Queries

struct SignalQuery: JSONRecord {
    /// So many signals fit into one page, whatever the length of their names.
    private static let maximumStrongest = 1_000
    /// Enough for a full page with names of 16 MiB together, which a client of 0.3.0 expects in one response.
    private static let maximumBytes = 40 << 20

    var scope: Name?, pattern: Name?, minimumStrength = 0.0, atMs: UInt64?, strongest: Int?
    var page = Page<SignalPosition>(limit: Paging.maximumLimit, maximumBytes: maximumBytes)
    static let fields: [JSONField<Self>] = [
        .field("scope", \.scope, .optional(.anyName), "Only signals of this scope."),
        .field("pattern", \.pattern, .optional(.anyName), "Only signals of this pattern."),
        .field("min_strength", \.minimumStrength, .number(0...1), "Only signals of at least this strength."),
        .field(
            "strongest", \.strongest, .optional(.integer(1...maximumStrongest)),
            "Only this many of the strongest matching signals, with the strongest first. The result is a single page."),
        .moment(\.atMs), .inline(\.page),
    ]

    func validate() throws(NodeError) {
        guard strongest != nil, page.cursor != nil || page.limit != Paging.maximumLimit else { return }
        throw .invalid(field: "strongest", "the result is a single page; leave limit and cursor out")
    }

    var order: SignalMap.Order {
        strongest == nil ? .names(after: page.cursor.map { ($0.scope.canonical, $0.pattern.canonical) }) : .strength
    }
}

/// The last signal of a page.
struct SignalPosition: JSONRecord {
    var scope: Name = "", pattern: Name = ""
    static let fields: [JSONField<Self>] = [.required("scope", \.scope, .name), .required("pattern", \.pattern, .name)]
}

extension SignalPosition {
    init(_ signal: SignalMap.Entry) {
        let (scope, pattern) = (signal.scope, signal.pattern)
        self.init(scope: Name(canonical: scope.span.bytes) ?? "", pattern: Name(canonical: pattern.span.bytes) ?? "")
    }
}

struct SignalPath: JSONRecord {
    var scope: Name = "", pattern: Name = "", atMs: UInt64?
    static let fields: [JSONField<Self>] = [
        .required("scope", \.scope, .anyName, "Its scope, with slashes percent-encoded."),
        .required("pattern", \.pattern, .anyName, "Its pattern."), .moment(\.atMs),
    ]
}

extension JSONField {
    fileprivate static func moment(_ path: Path<UInt64?>) -> Self {
        field(
            "at", path, .optional(.integer(0...(1 << 47) - 1)),
            "The time to read at, in milliseconds since the Unix epoch; now by default. `Hypha-Tick` reports it.")
    }
}

// MARK: - Schemas for the API reference

struct SignalView: JSONView {
    let id: UUID, scope: String, pattern: String, strength: Double, updatedMs: UInt64, alpha: Double, lambda: Double

    static let schemaName: String? = "Signal"
    static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .uuid), .computed("scope", \.scope, .text), .computed("pattern", \.pattern, .text),
        .computed("strength", \.strength, .number(0...1)), .computed("last_updated", \.updatedMs, .time),
        .computed("alpha", \.alpha, .number),
        .computed(
            "lambda", \.lambda, .number(0...1), "The fraction of the signal's strength that remains after a minute."),
    ]
}
