/// Separate budgets for individual loops.
///
/// `isExhausted` depends on all work in the event loop iteration, so a loop that runs after busy services might never
/// advance. A loop that must advance in every iteration, or that must not stop earlier than documented, takes a `Slice`
/// instead: a budget that counts from the moment of its creation.
extension Meter {
    package struct Slice: Sendable {
        fileprivate let end: Int

        /// A slice that is already exhausted.
        package static let empty = Slice(end: 0)
    }

    /// The work budget for one page of a list. It is half of a request's limit, because the element that crosses this
    /// budget is still finished, and may need the other half.
    package static let stepsPerPage = stepsPerUnit / 2

    /// A slice that is exhausted after `steps` further steps.
    package func slice(steps: Int = Meter.backgroundStepsPerTurn) -> Slice { Slice(end: total &+ steps) }

    package func isOver(_ slice: Slice) -> Bool { total >= slice.end }
}
