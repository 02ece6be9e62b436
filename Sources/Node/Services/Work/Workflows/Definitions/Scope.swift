import JSON

/// The names that expressions can use, and the work that they may still do.
struct Scope {
    let fuel: Fuel
    /// The value of `input`, `item`, `index`, `execution`, `previous_steps` or a step.
    let value: (String) -> JSONValue?
}

/// Limits the work of conditions and templates, in steps of the `Meter`.
///
/// Every node evaluates them and must reach the same result, so the fuel depends on the execution alone and not on the
/// rest of the turn. Values share their memory, which lets a short template denote gigabytes. `measure` therefore
/// spends fuel on walking a value before anything compares, joins or encodes it.
final class Fuel {
    /// The steps for all conditions, lists and names of one execution together, and for each input.
    static let steps = 600_000
    /// The most bytes of a rendered value.
    static let maximumBytes = 4 << 20

    private(set) var used = 0

    /// - Throws: 422 if the fuel is exhausted.
    func spend(steps: Int = 1, bytes: Int = 0) throws(NodeError) {
        used += steps + bytes / Meter.bytesPerStep
        guard used > Self.steps else { return }
        throw NodeError(
            .tooMuchWork,
            "expressions take more than \(Self.steps) steps of work; let an agent process the data")
    }

    /// Spends the steps for walking a value, and returns the approximate size of its JSON in bytes.
    ///
    /// - Throws: 422 if it has more than `limit` bytes or is nested deeper than a client's JSON may be.
    @discardableResult
    func measure(_ value: JSONValue, limit: Int = maximumBytes, depth: Int = 0) throws(NodeError) -> Int {
        var bytes = 2
        func add(_ more: Int) throws(NodeError) {
            bytes += more
            guard bytes > limit else { return }
            throw NodeError(
                .tooMuchWork, "a value would have more than \(limit) bytes; pass it as a blob instead")
        }
        func add(inner: JSONValue) throws(NodeError) {
            guard depth < JSONScanner.maximumDepth + Self.envelopeDepth else {
                throw NodeError(.tooMuchWork, "a value would be nested too deeply; use flatter data")
            }
            try add(try measure(inner, limit: limit, depth: depth + 1))
        }
        switch value {
        case .null, .bool: try spend()
        case .number(let text), .string(let text):
            try spend(bytes: text.utf8.count)
            try add(text.utf8.count)
        case .array(let elements):
            try spend()
            for element in elements { try add(inner: element) }
        case .object(let fields):
            try spend()
            for (key, field) in fields {
                try spend(bytes: key.utf8.count)
                try add(key.utf8.count + 4)
                try add(inner: field)
            }
        }
        return bytes
    }

    /// The levels that a template may add around a client's deepest value.
    private static let envelopeDepth = 16
}
