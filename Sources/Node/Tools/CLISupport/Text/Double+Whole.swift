extension Double {
    /// Clamps the value to `range` and truncates it to an integer. Use it for untrusted numbers.
    package func whole(in range: ClosedRange<Int>) -> Int {
        Int(Swift.min(Swift.max(self, Double(range.lowerBound)), Double(range.upperBound)))
    }
}
