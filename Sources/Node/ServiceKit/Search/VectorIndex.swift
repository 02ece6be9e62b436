/// Compares vectors with that of a query by the angle between them. The caller numbers the vectors.
///
/// Up to a few thousand vectors of the query's dimension are searched exhaustively. Beyond that, only those whose signs
/// differ least from the query's are compared. For 100,000 vectors of 384 dimensions, `SignSketch` scans 5 MB instead
/// of 150 MB.
///
/// Vectors are stored with length 1 in 32-bit floats, so the cosine is a scalar product. It is added up in eight lanes
/// in a fixed order, so all nodes that have the same vectors compute the same scores, to the last bit.
package struct VectorIndex: Sendable {
    typealias Lanes = SIMD8<Float>

    /// The vectors of one dimension, back to back. Each is padded with zeroes to whole lanes.
    private struct Block: Sendable {
        /// The number of vectors in a chunk. Growing a single array would copy hundreds of megabytes at once.
        static let chunkSize = 256

        var numbers: [UInt32] = []
        var chunks: [ContiguousArray<Lanes>] = []
        var signs: SignSketch
    }

    /// Up to this many vectors, the search is exhaustive.
    static let exactCount = 4_096
    /// The number of vectors compared in an approximate search.
    static let candidates = 400

    /// The vectors, grouped by their number of dimensions.
    private var blocks: [Int: Block] = [:]
    /// The location of each vector in `blocks`, by entry number.
    private var positions: [UInt32: (dimension: Int, at: Int)] = [:]

    var count: Int { positions.count }
    /// The memory that the vectors take, in bytes.
    package private(set) var byteCount = 0

    /// The memory for one vector of this dimension, in bytes.
    package static func bytes(_ dimension: Int) -> Int {
        width(dimension) * MemoryLayout<Lanes>.stride + SignSketch.bytes(width: width(dimension) * Lanes.scalarCount)
            + 48
    }

    private static func width(_ dimension: Int) -> Int { (dimension + Lanes.scalarCount - 1) / Lanes.scalarCount }

    /// The vector of length 1 in the same direction; nil if all numbers are zero.
    static func unit(_ vector: [Float]) -> ContiguousArray<Lanes>? {
        var sum = 0.0
        for value in vector { sum += Double(value) * Double(value) }
        guard sum > 0, sum.isFinite else { return nil }
        let length = sum.squareRoot()
        var lanes = ContiguousArray(repeating: Lanes(repeating: 0), count: width(vector.count))
        for (i, value) in vector.enumerated() {
            lanes[i / Lanes.scalarCount][i % Lanes.scalarCount] = Float(Double(value) / length)
        }
        return lanes
    }

    /// Sets an entry's vector. Nil or a zero vector removes it.
    mutating func set(_ number: UInt32, _ vector: [Float]?) {
        remove(number)
        guard let vector, let lanes = Self.unit(vector) else { return }
        var block = blocks[vector.count] ?? Block(signs: SignSketch(width: lanes.count * Lanes.scalarCount))
        blocks[vector.count] = nil
        positions[number] = (vector.count, block.numbers.count)
        if block.numbers.count % Block.chunkSize == 0 { block.chunks.append([]) }
        block.numbers.append(number)
        block.chunks[block.chunks.count - 1].append(contentsOf: lanes)
        block.signs.append { $0 < vector.count && vector[$0] > 0 }
        blocks[vector.count] = block
        byteCount += Self.bytes(vector.count)
    }

    /// Removes an entry's vector. The last vector of the block fills the gap.
    mutating func remove(_ number: UInt32) {
        guard let (dimension, at) = positions.removeValue(forKey: number), var block = blocks[dimension] else { return }
        blocks[dimension] = nil
        let width = Self.width(dimension)
        let last = block.numbers.count - 1
        let (lastChunk, lastSlot) = last.quotientAndRemainder(dividingBy: Block.chunkSize)
        if at < last {
            block.numbers[at] = block.numbers[last]
            positions[block.numbers[at]] = (dimension, at)
            let (chunk, slot) = at.quotientAndRemainder(dividingBy: Block.chunkSize)
            for lane in 0..<width {
                block.chunks[chunk][slot * width + lane] = block.chunks[lastChunk][lastSlot * width + lane]
            }
        }
        block.numbers.removeLast()
        if lastSlot == 0 { block.chunks.removeLast() } else { block.chunks[lastChunk].removeLast(width) }
        block.signs.moveLast(to: at)
        if !block.numbers.isEmpty { blocks[dimension] = block }
        byteCount -= Self.bytes(dimension)
    }

    /// Calls `body` with each wanted vector that may be among the best, and with its score: the cosine, or zero if that
    /// is negative.
    func forEach(
        like query: [Float], where isWanted: (UInt32) -> Bool, _ body: (_ number: UInt32, _ score: Double) -> Void
    ) {
        guard let wanted = Self.unit(query), let block = blocks[query.count] else { return }
        guard block.numbers.count > Self.exactCount else {
            for (at, number) in block.numbers.enumerated() where isWanted(number) {
                body(number, Self.score(wanted, block, at))
            }
            return
        }
        var distances = block.signs.distances { $0 < query.count && query[$0] > 0 }
        var (most, found, seen) = (Self.candidates, 0, 0)
        // If the filter rejects most of the nearest vectors, widen the search.
        while found < Self.candidates / 4, seen < block.numbers.count {
            distances.next(most) { at in
                seen += 1
                guard isWanted(block.numbers[at]) else { return }
                found += 1
                body(block.numbers[at], Self.score(wanted, block, at))
            }
            most *= 8
        }
    }

    /// The scores of some vectors; nil for those that are not of the query's dimension.
    func scores(of numbers: [UInt32], like query: [Float]) -> [Double?] {
        guard let wanted = Self.unit(query), let block = blocks[query.count] else { return numbers.map { _ in nil } }
        return numbers.map { number in
            guard let (dimension, at) = positions[number], dimension == query.count else { return nil }
            return Self.score(wanted, block, at)
        }
    }

    private static func score(_ wanted: ContiguousArray<Lanes>, _ block: borrowing Block, _ at: Int) -> Double {
        let width = wanted.count
        let (chunk, slot) = at.quotientAndRemainder(dividingBy: Block.chunkSize)
        return wanted.withUnsafeBufferPointer { wanted in
            block.chunks[chunk].withUnsafeBufferPointer { lanes in
                var sum = Lanes(repeating: 0)
                for lane in 0..<width { sum += lanes[slot * width + lane] * wanted[lane] }
                var cosine: Float = 0
                for lane in 0..<Lanes.scalarCount { cosine += sum[lane] }
                return min(max(Double(cosine), 0), 1)
            }
        }
    }
}
