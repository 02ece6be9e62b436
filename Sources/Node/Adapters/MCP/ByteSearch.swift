/// Finds a sequence of bytes in linear time (Knuth, Morris and Pratt, 1977).
struct ByteSearch {
    private let wanted: [UInt8]
    /// For each prefix of `wanted`: the length of its longest proper prefix that is also its suffix.
    private let borders: [Int]

    init(_ wanted: [UInt8]) {
        var borders = [Int](repeating: 0, count: wanted.count)
        var matched = 0
        for at in wanted.indices.dropFirst() {
            while matched > 0, wanted[at] != wanted[matched] { matched = borders[matched - 1] }
            if wanted[at] == wanted[matched] { matched += 1 }
            borders[at] = matched
        }
        (self.wanted, self.borders) = (wanted, borders)
    }

    func isFound(in text: [UInt8]) -> Bool {
        var matched = 0
        for byte in text where matched < wanted.count {
            while matched > 0, byte != wanted[matched] { matched = borders[matched - 1] }
            if byte == wanted[matched] { matched += 1 }
        }
        return matched == wanted.count
    }
}
