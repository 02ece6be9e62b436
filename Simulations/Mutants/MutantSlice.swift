/// One of several parts of the mutants, written as `K/N`. The slices 1 to N together contain each item once.
struct MutantSlice {
    private let number: Int
    private let count: Int

    init(_ text: String) throws(UsageError) {
        let parts = text.split(separator: "/", omittingEmptySubsequences: false).map { Int($0) }
        guard parts.count == 2, let number = parts[0], let count = parts[1], 1 <= number, number <= count else {
            throw UsageError("--slice needs K/N with K from 1 to N, as in --slice 2/10")
        }
        (self.number, self.count) = (number, count)
    }

    /// Takes every Nth item, so that neighbouring items of a high cost fall into different slices.
    func items<Item>(of all: [Item]) -> [Item] {
        all.indices.filter { $0 % count == number - 1 }.map { all[$0] }
    }
}
