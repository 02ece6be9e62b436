import Engine
import JSON
import ServiceKit

extension Signals {
    private static let tag = Tag("Events and signals", label: "signals", readsAgent: false)
    private static let tooOld = "The requested time is older than the retained history."

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/signals", "Signals", about: "Ordered by scope and pattern.", tag: tag,
            needs: [.read(.scope)],
            statuses: [200: "The signals.", 410: tooOld, 422: "More than 100,000 signals, or 16 MiB of names, match."]
        ) { (_, query: SignalQuery, tx) in try list(query, tx) }.with { $0.headers = ["Hypha-Tick"] },
        Route(
            .get, "/api/signals/{scope}/{pattern}", "Get a signal", tag: tag, needs: [.read(.scope, "{scope}")],
            statuses: [200: "The signal.", 404: "The signal does not exist, or has faded.", 410: tooOld]
        ) { (_, path: SignalPath, tx) in try read(path, tx) }.with { $0.headers = ["Hypha-Tick"] },
    ]
}

// MARK: - Queries

struct SignalQuery: JSONRecord {
    var scope: Name?, pattern: Name?, minimumStrength = 0.0, atMs: UInt64?
    static let fields: [JSONField<Self>] = [
        .field("scope", \.scope, .optional(.anyName), "Only signals of this scope."),
        .field("pattern", \.pattern, .optional(.anyName), "Only signals of this pattern."),
        .field("min_strength", \.minimumStrength, .number(0...1), "Only signals of at least this strength."),
        .moment(\.atMs),
    ]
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
