import Glibc

/// The head of a connection's previous request. Most requests repeat it with other values of `Content-Length` and of one
/// more header. Comparing the rest is ten times cheaper than parsing it, and gives the same head.
struct PreviousHead: Sendable {
    /// A longer head is not kept, because no account is charged for this memory.
    private static var maximumBytes: Int { 2 << 10 }

    private var text: [UInt8] = []
    private var head = HTTPRequestHead()
    /// The header values that may change, in order. An empty range at offset 0 stands for an absent header.
    private var gaps = (first: HeadSlice(), second: HeadSlice())

    /// Keeps a head that was parsed from the start of `bytes`, and gives it a new `shape`.
    mutating func keep(_ parsed: inout HTTPRequestHead, _ bytes: RawSpan, changing name: StaticString) {
        text.removeAll(keepingCapacity: true)
        // The effect of `Expect` depends on the length of the body.
        guard parsed.end <= Self.maximumBytes, parsed.header("expect", in: bytes) == nil else { return }
        bytes.extracting(0..<Int(parsed.end)).withUnsafeBytes { text.append(contentsOf: $0) }
        parsed.shape = head.shape + 1
        head = parsed
        let (length, other) = (parsed.lengthDigits, parsed.header(name, in: bytes).map(HeadSlice.init) ?? HeadSlice())
        gaps = length.start < other.start ? (length, other) : (other, length)
    }

    /// The head at the start of `bytes`, if it is complete and repeats this one.
    @inline(__always) func repeated(in bytes: RawSpan, limit: Int) -> HTTPRequestHead? {
        guard !text.isEmpty, !bytes.isEmpty else { return nil }
        return text.withUnsafeBufferPointer { text in
            bytes.withUnsafeBytes { all in
                var comparison = Comparison(
                    old: text.baseAddress!, new: all.baseAddress!.assumingMemoryBound(to: UInt8.self),
                    end: min(all.count, limit), head: head)
                guard comparison.skip(gaps.first, isLength: gaps.first == head.lengthDigits),
                    comparison.skip(gaps.second, isLength: gaps.second == head.lengthDigits),
                    comparison.matches(upTo: text.count)
                else { return nil }
                return comparison.head
            }
        }
    }

    /// Walks through the old and the new bytes, and adjusts the head to the new ones. Reads nothing beyond `end`.
    private struct Comparison {
        let old: ByteScan.Base
        let new: ByteScan.Base
        let end: Int
        var head: HTTPRequestHead
        var oldOffset = 0
        var newOffset = 0

        @inline(__always) mutating func matches(upTo oldEnd: Int) -> Bool {
            let count = oldEnd - oldOffset
            guard count <= end - newOffset, memcmp(old + oldOffset, new + newOffset, count) == 0 else { return false }
            (oldOffset, newOffset) = (oldEnd, newOffset + count)
            return true
        }

        /// Compares up to a gap, and passes over its old and its new value.
        @inline(__always) mutating func skip(_ gap: HeadSlice, isLength: Bool) -> Bool {
            guard gap.start > 0 else { return true }
            guard matches(upTo: Int(gap.start)) else { return false }
            let value = newOffset..<ByteScan.findControl(new, newOffset, end)
            let growth = value.count - Int(gap.length)
            guard Int(head.end) + growth <= UInt16.max else { return false }
            if growth != 0 { head.move(after: value.lowerBound, by: growth) }
            (oldOffset, newOffset) = (gap.range.upperBound, value.upperBound)
            guard isLength else { return true }
            guard let length = ByteScan.decimal(new, value) else { return false }
            (head.contentLength, head.lengthDigits) = (UInt32(clamping: length), HeadSlice(value))
            return true
        }
    }
}

extension HTTPRequestHead {
    /// Adjusts the ranges to a header value at `offset` that has become longer or shorter.
    fileprivate mutating func move(after offset: Int, by growth: Int) {
        func move(_ slice: inout HeadSlice) {
            if slice.start > offset { slice.start = UInt16(Int(slice.start) + growth) }
        }
        move(&contentType)
        move(&host)
        move(&webSocketKey)
        move(&webSocketVersion)
        move(&lengthDigits)
        lines.length = UInt16(Int(lines.length) + growth)
        end = UInt16(Int(end) + growth)
    }
}
