/// A binary min-heap (Williams, "Algorithm 232: Heapsort", CACM 7(6), 1964).
@usableFromInline package struct Heap<Element: Comparable & Sendable>: Sendable {
    @usableFromInline var elements: [Element]

    package init(_ elements: [Element] = []) { self.elements = elements.sorted() }

    @inlinable package var count: Int { elements.count }
    @inlinable package var min: Element? { elements.first }

    @inlinable package mutating func insert(_ element: Element) {
        elements.append(element)
        var at = elements.count - 1
        while at > 0, elements[at] < elements[(at - 1) / 2] {
            elements.swapAt(at, (at - 1) / 2)
            at = (at - 1) / 2
        }
    }

    /// The heap must not be empty.
    @inlinable package mutating func removeMin() {
        elements.swapAt(0, elements.count - 1)
        elements.removeLast()
        var at = 0
        while true {
            var least = at
            for child in 2 * at + 1...2 * at + 2 where child < elements.count && elements[child] < elements[least] {
                least = child
            }
            guard least != at else { return }
            elements.swapAt(at, least)
            at = least
        }
    }

    package mutating func removeAll(where isRemoved: (Element) -> Bool) {
        self = Heap(elements.filter { !isRemoved($0) })
    }
}
