import CRDT

/// A list of agent numbers sorted by agent id. It is split into chunks, so that an insertion moves few elements.
struct OrderedNumbers: Sendable {
    /// A chunk that grows beyond this size is split.
    private static let maximumChunk = 512

    private var chunks: [[UInt32]] = []
    private(set) var count = 0

    var isEmpty: Bool { count == 0 }

    /// Inserts a number that is not in the list. `isBefore` compares two numbers by their agents' ids.
    mutating func insert(_ number: UInt32, _ isBefore: (UInt32, UInt32) -> Bool) {
        count += 1
        guard let last = chunks.last?.last else { return chunks = [[number]] }
        // Documents are often read in order, so most numbers belong at the end.
        let isLast = isBefore(last, number)
        let chunk = isLast ? chunks.count - 1 : chunk { isBefore(number, $0) }
        let at = isLast ? chunks[chunk].count : chunks[chunk].partitionPoint { isBefore(number, $0) }
        chunks[chunk].insert(number, at: at)
        guard chunks[chunk].count > Self.maximumChunk else { return }
        // When appending, split off only the last element, so that sequential inserts produce full chunks.
        let end = isLast ? Self.maximumChunk : Self.maximumChunk / 2
        chunks.insert(Array(chunks[chunk][end...]), at: chunk + 1)
        chunks[chunk].removeSubrange(end...)
    }

    mutating func remove(_ number: UInt32, _ isBefore: (UInt32, UInt32) -> Bool) {
        guard !chunks.isEmpty else { return }
        let chunk = chunk { !isBefore($0, number) }
        let at = chunks[chunk].partitionPoint { !isBefore($0, number) }
        guard at < chunks[chunk].count, chunks[chunk][at] == number else { return }
        chunks[chunk].remove(at: at)
        count -= 1
        if chunks[chunk].isEmpty { chunks.remove(at: chunk) }
    }

    /// Visits the numbers in order, from the first one for which `isReached` holds, until `body` returns false.
    func forEach(from isReached: (UInt32) -> Bool, _ body: (UInt32) -> Bool) {
        guard !chunks.isEmpty else { return }
        let start = chunk(isReached)
        var at = chunks[start].partitionPoint(isReached)
        for chunk in chunks[start...] {
            guard chunk[at...].allSatisfy(body) else { return }
            at = 0
        }
    }

    /// The first chunk for whose last number the condition holds; the last chunk if there is none.
    private func chunk(_ holds: (UInt32) -> Bool) -> Int {
        chunks.dropLast().partitionPoint { $0.last.map(holds) ?? false }
    }
}
