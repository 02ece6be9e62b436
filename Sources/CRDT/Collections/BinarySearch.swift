extension RandomAccessCollection where Index == Int {
    /// Returns the index of the first element that satisfies `isPast`, or `endIndex`, by binary search. All elements
    /// after that one must satisfy `isPast` too.
    @inlinable package func partitionPoint(_ isPast: (Element) -> Bool) -> Int {
        var (low, high) = (startIndex, endIndex)
        while low < high {
            let middle = (low + high) / 2
            if isPast(self[middle]) { high = middle } else { low = middle + 1 }
        }
        return low
    }
}
