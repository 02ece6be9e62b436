/// One sign bit for each component of each vector. The number of differing signs approximates the angle between two
/// vectors (Charikar, "Similarity Estimation Techniques from Rounding Algorithms", STOC 2002).
///
/// The bits of 128 vectors are stored side by side, so one operation counts a difference for all of them.
struct SignSketch: Sendable {
    /// One bit for each of 128 vectors.
    typealias Group = SIMD2<UInt64>
    static let groupSize = 128

    /// The number of dimensions, rounded up to a multiple of eight.
    private let width: Int
    /// The sign bits. Each run of `width` elements covers 128 vectors, with one element per dimension.
    private var groups: ContiguousArray<Group> = []
    private(set) var count = 0

    init(width: Int) { self.width = width }

    /// The memory that one vector takes, in bytes.
    static func bytes(width: Int) -> Int { width / 8 }

    /// Appends the signs of a vector.
    mutating func append(_ isPositive: (Int) -> Bool) {
        if count % Self.groupSize == 0 { groups.append(contentsOf: repeatElement(Group(), count: width)) }
        count += 1
        for number in 0..<width { set(count - 1, number, isPositive(number)) }
    }

    /// Moves the last vector to a position, replacing the vector there.
    mutating func moveLast(to position: Int) {
        let last = count - 1
        if position < last { for number in 0..<width { set(position, number, isPositive(last, number)) } }
        count = last
        if count % Self.groupSize == 0 { groups.removeLast(width) }
    }

    private static func place(_ position: Int) -> (word: Int, bit: UInt64) {
        (position % groupSize / 64, 1 << UInt64(position % 64))
    }

    private func isPositive(_ position: Int, _ number: Int) -> Bool {
        let (word, bit) = Self.place(position)
        return groups[position / Self.groupSize * width + number][word] & bit != 0
    }

    private mutating func set(_ position: Int, _ number: Int, _ isPositive: Bool) {
        let (word, bit) = Self.place(position)
        let at = position / Self.groupSize * width + number
        if isPositive { groups[at][word] |= bit } else { groups[at][word] &= ~bit }
    }

    /// The Hamming distance between each vector's signs and the query's.
    func distances(_ isPositive: (Int) -> Bool) -> SignDistances {
        let query = ContiguousArray((0..<width).map { Group(repeating: isPositive($0) ? .max : 0) })
        let planes = Int.bitWidth - width.leadingZeroBitCount
        let groupCount = groups.count / max(width, 1)
        let bits = ContiguousArray<Group>(unsafeUninitializedCapacity: groupCount * planes) { out, used in
            out.initialize(repeating: Group())
            query.withUnsafeBufferPointer { query in
                groups.withUnsafeBufferPointer { groups in
                    for group in 0..<groupCount {
                        Self.count(
                            groups.baseAddress! + group * width, query, out.baseAddress! + group * planes, planes)
                    }
                }
            }
            used = groupCount * planes
        }
        return SignDistances(bits: bits, planes: planes, count: count)
    }

    /// Counts the differences of 128 vectors: bit n of all counts is in `planes[n]`. Eight differences at a time are
    /// added with carry-save adders (Warren, "Hacker's Delight", section 5-1).
    private static func count(
        _ signs: UnsafePointer<Group>, _ query: UnsafeBufferPointer<Group>, _ out: UnsafeMutablePointer<Group>,
        _ planes: Int
    ) {
        var (ones, twos, fours) = (Group(), Group(), Group())
        for at in stride(from: 0, to: query.count, by: 8) {
            func differs(_ number: Int) -> Group { signs[at + number] ^ query[at + number] }
            let twosA = add(&ones, differs(0), differs(1))
            let twosB = add(&ones, differs(2), differs(3))
            let foursA = add(&twos, twosA, twosB)
            let twosC = add(&ones, differs(4), differs(5))
            let twosD = add(&ones, differs(6), differs(7))
            let foursB = add(&twos, twosC, twosD)
            var carry = add(&fours, foursA, foursB)
            for plane in 3..<max(planes, 3) {
                let next = out[plane] & carry
                out[plane] ^= carry
                carry = next
            }
        }
        for (plane, bits) in [ones, twos, fours].enumerated() where plane < planes { out[plane] = bits }
    }

    /// Adds two bits to a sum, for each vector, and returns the carry.
    @inline(__always) private static func add(_ sum: inout Group, _ a: Group, _ b: Group) -> Group {
        let either = a ^ b
        let carry = (a & b) | (either & sum)
        sum ^= either
        return carry
    }
}

/// The Hamming distances of all vectors from a query. `next` returns the vectors in batches, nearest first.
struct SignDistances {
    fileprivate typealias Group = SignSketch.Group
    /// The distances in bit-sliced form: `planes` elements for each 128 vectors, starting with the lowest bit.
    private let bits: ContiguousArray<Group>
    private let planes: Int
    /// The vectors that have not been returned yet.
    private var left: ContiguousArray<Group>

    fileprivate init(bits: ContiguousArray<Group>, planes: Int, count: Int) {
        (self.bits, self.planes) = (bits, planes)
        left = ContiguousArray(repeating: Group(repeating: .max), count: bits.count / max(planes, 1))
        for position in count..<left.count * SignSketch.groupSize {
            left[position / SignSketch.groupSize][position % SignSketch.groupSize / 64] &= ~(1 << UInt64(position % 64))
        }
    }

    /// Calls `body` with the positions of the `most` nearest vectors not returned before, and of any that tie with the
    /// last.
    mutating func next(_ most: Int, _ body: (Int) -> Void) {
        // Find the distance of the `most`-th nearest vector, one bit at a time from the highest (radix selection).
        // `nearer` marks the vectors known to be closer than that, and `equal` those that match its bits so far.
        var (nearer, equal) = (ContiguousArray(repeating: Group(), count: left.count), left)
        var count = 0
        for plane in (0..<planes).reversed() {
            var zeroes = 0
            for group in equal.indices {
                let found = equal[group] & ~bits[group * planes + plane]
                zeroes += found[0].nonzeroBitCount + found[1].nonzeroBitCount
            }
            let isZero = count + zeroes >= most
            if !isZero { count += zeroes }
            for group in equal.indices {
                let bit = bits[group * planes + plane]
                if !isZero { nearer[group] |= equal[group] & ~bit }
                equal[group] &= isZero ? ~bit : bit
            }
        }
        for group in left.indices {
            let found = nearer[group] | equal[group]
            left[group] &= ~found
            for word in 0..<2 {
                var rest = found[word]
                while rest != 0 {
                    body(group * SignSketch.groupSize + word * 64 + rest.trailingZeroBitCount)
                    rest &= rest - 1
                }
            }
        }
    }
}
