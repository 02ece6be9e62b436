/// A sorted list of distinct elements. It is split into chunks, so that an insertion or a removal moves few of them.
///
/// The caller supplies the order, which lets the elements be small indices into a table of its own. The order of two
/// elements must not change while both are in the list.
package struct SortedList<Element: Equatable & Sendable>: Sendable {
    /// A chunk that grows beyond this size is split.
    private static var maximumChunk: Int { 512 }

    private var chunks: [[Element]] = []
    package private(set) var count = 0

    package init() {}

    package var isEmpty: Bool { count == 0 }

    /// Inserts an element that is not in the list.
    package mutating func insert(_ element: Element, _ isBefore: (Element, Element) -> Bool) {
        count += 1
        guard let last = chunks.last?.last else { return chunks = [[element]] }
        // Elements often arrive in order, so most belong at the end.
        let isLast = isBefore(last, element)
        let chunk = isLast ? chunks.count - 1 : chunk { isBefore(element, $0) }
        let at = isLast ? chunks[chunk].count : chunks[chunk].partitionPoint { isBefore(element, $0) }
        chunks[chunk].insert(element, at: at)
        guard chunks[chunk].count > Self.maximumChunk else { return }
        // When appending, split off only the last element, so that sequential inserts produce full chunks.
        let end = isLast ? Self.maximumChunk : Self.maximumChunk / 2
        chunks.insert(Array(chunks[chunk][end...]), at: chunk + 1)
        chunks[chunk].removeSubrange(end...)
    }

    /// Removes an element if it is in the list.
    package mutating func remove(_ element: Element, _ isBefore: (Element, Element) -> Bool) {
        guard !chunks.isEmpty else { return }
        let chunk = chunk { !isBefore($0, element) }
        let at = chunks[chunk].partitionPoint { !isBefore($0, element) }
        guard at < chunks[chunk].count, chunks[chunk][at] == element else { return }
        chunks[chunk].remove(at: at)
        count -= 1
        if chunks[chunk].isEmpty { chunks.remove(at: chunk) }
    }

    /// Visits the elements in order, from the first one for which `isReached` holds, until `body` returns false.
    package func forEach(from isReached: (Element) -> Bool = { _ in true }, _ body: (Element) -> Bool) {
        guard !chunks.isEmpty else { return }
        let start = chunk(isReached)
        var at = chunks[start].partitionPoint(isReached)
        for chunk in chunks[start...] {
            guard chunk[at...].allSatisfy(body) else { return }
            at = 0
        }
    }

    /// The first chunk for whose last element the condition holds; the last chunk if there is none.
    private func chunk(_ holds: (Element) -> Bool) -> Int {
        chunks.dropLast().partitionPoint { $0.last.map(holds) ?? false }
    }
}
