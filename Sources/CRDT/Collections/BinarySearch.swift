extension RandomAccessCollection where Index == Int {
    /// The index of the first element that `isPast`, if all elements behind it are, too; `endIndex` if there is none. A binary search.
    @inlinable public func partitionPoint(_ isPast: (Element) -> Bool) -> Int {
        var (low, high) = (startIndex, endIndex)
        while low < high {
            let middle = (low + high) / 2
            if isPast(self[middle]) { high = middle } else { low = middle + 1 }
        }
        return low
    }
}
