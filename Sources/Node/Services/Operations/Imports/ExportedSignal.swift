import CRDT
import Engine
import JSON
import ServiceKit

/// The value of a signal in an export. It does not follow from the exported events, because it outlives them.
struct ExportedSignal: JSONRecord {
    var scope: Name = "", pattern: Name = "", strength = 0.0, atMs: UInt64 = 0
    var alpha: Double?, lambda: Double?

    /// A weaker signal is deleted.
    private static let weakest = 0.01

    static let fields: [JSONField<Self>] = [
        .required("scope", \.scope, .name), .required("pattern", \.pattern, .name),
        .required("strength", \.strength, .number(0...1)), .required("read_at", \.atMs, .time),
        .ifSet("alpha", \.alpha, .number(0.001...1_000)), .ifSet("lambda", \.lambda, .number(0.001...0.995)),
    ]

    static func all(in signals: SignalMap, atMs: UInt64) -> [Self] {
        // Rates are stored in single precision. Widened, they could leave their ranges.
        func asWritten(_ rate: Double?) -> Double? { rate.flatMap { Double(Float($0).description) } }
        return signals.entries(scope: nil, pattern: nil, minimumStrength: 0, atMs: atMs).map { entry in
            let (scope, pattern, rates) = (entry.scope, entry.pattern, entry.rates)
            return Self(
                scope: Name(canonical: scope.span.bytes) ?? "", pattern: Name(canonical: pattern.span.bytes) ?? "",
                strength: entry.reading.strength, atMs: atMs, alpha: asWritten(rates.alpha),
                lambda: asWritten(rates.lambda))
        }
    }

    /// Creates a missing signal with the strength to which it would have decayed by now.
    func write(_ tx: inout Transaction) throws(NodeError) -> ImportResult {
        let (scopeText, patternText, nowMs) = (scope.canonical, pattern.canonical, tx.cluster.stampMs)
        guard
            tx.events.signals.reading(scope: scopeText.span.bytes, pattern: patternText.span.bytes, atMs: nowMs) == nil
        else { return .present }
        var (rest, factor, minutes) = (
            strength, lambda ?? tx.events.signals.lambda, (nowMs - min(nowMs, atMs)) / 60_000
        )
        while minutes > 0 {
            if minutes % 2 == 1 { rest *= factor }
            (factor, minutes) = (factor * factor, minutes / 2)
        }
        guard rest >= Self.weakest else { return .omitted("it has faded since the export") }
        try post("reward", ["pattern": .name(pattern), "value": .number("\(rest)"), "alpha": .number(1)], &tx)
        guard alpha != nil || lambda != nil else { return .imported }
        try post("ready", .members(["pattern": .name(pattern), "alpha": json["alpha"], "lambda": json["lambda"]]), &tx)
        return .imported
    }

    /// Two imports at the same time choose the same id, so that only one counts. A later one needs an unused id.
    private func id(of type: String, _ tx: borrowing Transaction) -> UUID {
        var id = UUID(digestOf: [scope.text, pattern.text, type, "\(atMs)"])
        while !tx.events.index.positions(withID: id).isEmpty { id = UUID(digestOf: [id.text]) }
        return id
    }

    /// Only events change signals. This one is imported too, so that it reaches no subscriber of the scope.
    private func post(_ type: String, _ payload: JSONValue, _ tx: inout Transaction) throws(NodeError) {
        let content: JSONValue = [
            "id": .string(id(of: type, tx).text), "type": .string(type), "scope": .name(scope), "trace_id": "import",
            "agent_id": .string(tx.settings.name), "parent_ids": .array([]), "payload": payload,
        ]
        var event = Array(content.encoded().dropLast())
        let stamp = tx.cluster.uniqueStamp()
        let opening = Acceptance.Opening(stamp, wallMs: tx.nowMs, origin: ImportedEvent.origin)
        Acceptance(stamp: stamp, sequence: 1, opening: opening, signals: []).finish(.semp, into: &event)
        _ = try ExportedEvent(event).post(changing: [pattern], &tx)
    }
}
