/// A share of work for one loop.
///
/// `isExhausted` depends on the other work of the turn, so a loop that runs after busy services might never advance. A
/// loop that must advance in every turn, or that must not stop earlier than documented, takes a slice instead.
extension Meter {
    package struct Slice: Sendable {
        fileprivate let end: Int

        /// A slice that is already exhausted.
        package static let empty = Slice(end: 0)
    }

    /// The steps after which a page ends. One more element may take as many again.
    package static let stepsPerPage = stepsPerUnit / 2

    /// A slice that is exhausted after `steps` further steps.
    package func slice(steps: Int = Meter.backgroundStepsPerTurn) -> Slice { Slice(end: total &+ steps) }

    package func isOver(_ slice: Slice) -> Bool { total >= slice.end }
}
