import CRDT

/// Counts the work of the core, so that no input keeps a node from serving others.
///
/// Work is counted in steps, not in time, so a run of the simulator and a real node stop at the same place. One step is
/// about 100 ns in a release build: one JSON value parsed, compared or rendered, or 32 bytes copied.
///
/// The meter has two limits. Loops that can stop early, such as pages of a list and background decisions, test
/// `isExhausted` and continue later. Work that cannot be split calls `require`, which fails if the current unit of work
/// (one request, or one decision) has used `stepsPerUnit`. That limit does not depend on other work in the same turn.
///
/// It is a class so that code which only borrows the engine can charge it. Each engine owns one meter and is used by
/// one thread.
package final class Meter: @unchecked Sendable {
    /// The step limit for one request or one decision.
    package static let stepsPerUnit = 2_000_000
    /// The number of steps after which background work yields until the next event loop iteration.
    package static let backgroundStepsPerTurn = 250_000
    /// The most work that one input to the core may cause, in steps. It allows for a request, the background work that
    /// follows it, and one more document whose processing starts just before the background budget runs out. The
    /// simulator and the fuzzers check this limit.
    package static let stepsPerInput = 2 * stepsPerUnit + 4 * backgroundStepsPerTurn
    package static let bytesPerStep = 32

    /// All steps charged since the start.
    package private(set) var total = 0
    private var unitStart = 0
    private var yieldAt = stepsPerUnit

    package init() {}

    /// Begins a unit of work, and sets the steps after which `isExhausted` becomes true.
    package func begin(allowing steps: Int) { (unitStart, yieldAt) = (total, total &+ steps) }

    /// The state of the meter before a request.
    package struct Mark: Sendable {
        fileprivate let yieldAt: Int
    }

    /// Gives a request its own allowance. `endRequest` restores the previous one.
    package func beginRequest() -> Mark {
        defer { begin(allowing: Self.stepsPerUnit) }
        return Mark(yieldAt: yieldAt)
    }

    package func endRequest(_ mark: Mark) { (unitStart, yieldAt) = (total, mark.yieldAt) }

    /// Runs work that must not affect the node, such as a check of its invariants, and forgets its steps.
    package func unmetered(_ work: () -> Void) {
        let before = (total, unitStart, yieldAt)
        begin(allowing: .max / 2)
        work()
        (total, unitStart, yieldAt) = before
    }

    /// Begins another unit of work, such as the next document. This restarts the count that `require` checks, but does
    /// not postpone `isExhausted`.
    package func beginUnit() { unitStart = total }

    /// Whether work that can continue later should stop now.
    package var isExhausted: Bool { total >= yieldAt }

    package func charge(steps: Int = 0, bytes: Int = 0) { total &+= steps &+ bytes / Self.bytesPerStep }

    /// Charges work before it is done.
    ///
    /// - Parameter work: The work as a noun phrase for the error message, such as "checking the schema".
    /// - Throws: 422 if the current unit would exceed `stepsPerUnit`. Nothing is charged then.
    package func require(steps: Int = 0, bytes: Int = 0, for work: @autoclosure () -> String) throws(NodeError) {
        let left = Self.stepsPerUnit - (total - unitStart)
        guard steps <= left, bytes / Self.bytesPerStep <= left - steps else {
            throw NodeError(
                .tooMuchWork, "\(work()) exceeds the work limit of one request; send or request less data")
        }
        charge(steps: steps, bytes: bytes)
    }

    /// Parses stored JSON and charges its values and bytes. Returns nil if it is malformed.
    package func parse(_ bytes: RawSpan) -> JSONValue? {
        charge(steps: Self.steps(toParse: bytes))
        return try? JSONValue(bytes)
    }

    /// An upper estimate of the steps for parsing JSON and releasing the tree, found without parsing it.
    package static func steps(toParse bytes: RawSpan) -> Int {
        let values = bytes.withUnsafeBytes { bytes in
            var (count, at) = (1, 0)
            while at < bytes.count {
                let byte = bytes[at]
                if byte == 0x2c || byte == 0x3a || byte == 0x5b { count &+= 1 }  // , : [
                at &+= 1
            }
            return count
        }
        return 2 * values + 2 * bytes.byteCount / bytesPerStep
    }
}

extension JSONValue {
    /// The number of values in this tree, including itself.
    package var valueCount: Int {
        switch self {
        case .null, .bool, .number, .string: 1
        case .array(let elements): elements.reduce(1) { $0 + $1.valueCount }
        case .object(let fields): fields.reduce(1) { $0 + $1.value.valueCount }
        }
    }
}
