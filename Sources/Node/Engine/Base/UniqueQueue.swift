/// A first-in, first-out queue that holds each element at most once. All operations take amortized constant time.
struct UniqueQueue<Element: Hashable & Sendable>: Sendable {
    /// The older elements in reverse order, so that the next one can be popped from the end.
    private var front: [Element] = []
    private var back: [Element] = []
    private var members: Set<Element> = []

    var count: Int { members.count }
    var isEmpty: Bool { members.isEmpty }

    /// Does nothing if the queue already holds the element.
    mutating func append(_ element: Element) {
        if members.insert(element).inserted { back.append(element) }
    }

    mutating func popFirst() -> Element? {
        if front.isEmpty { (front, back) = (back.reversed(), []) }
        return front.popLast().flatMap { members.remove($0) }
    }

    /// Removes and returns at most `limit` elements, the oldest first.
    mutating func popFirst(_ limit: Int) -> [Element] {
        (0..<min(limit, count)).compactMap { _ in popFirst() }
    }
}
