extension Double {
    /// The whole number below it, or the end of the range that is nearest: what others send may be anything.
    package func whole(in range: ClosedRange<Int>) -> Int {
        Int(Swift.min(Swift.max(self, Double(range.lowerBound)), Double(range.upperBound)))
    }
}
