/// Decodes percent-encoded paths and query strings (RFC 3986, section 2.1).
public enum PercentEncoding {
    /// Decodes `range` of `bytes`. Returns nil if an escape is malformed or the result is not valid UTF-8.
    ///
    /// Set `plusIsSpace` for query parameters, where HTML forms encode a space as `+`.
    public static func decode(_ bytes: RawSpan, _ range: Range<Int>, plusIsSpace: Bool = false) -> String? {
        let isPlain = range.allSatisfy { bytes.byte($0) < 128 && bytes.byte($0) != 37 && bytes.byte($0) != 43 }
        if isPlain { return bytes.text(range) }
        var decoded: [UInt8] = []
        decoded.reserveCapacity(range.count)
        var at = range.lowerBound
        while at < range.upperBound {
            let byte = bytes.byte(at)
            at += 1
            if byte == 37 {
                guard range.upperBound - at >= 2, let high = ByteScan.hex(bytes.byte(at)),
                    let low = ByteScan.hex(bytes.byte(at + 1))
                else { return nil }
                decoded.append(high << 4 | low)
                at += 2
            } else {
                decoded.append(byte == 43 && plusIsSpace ? 32 : byte)
            }
        }
        return String(validating: decoded, as: UTF8.self)
    }

    /// Splits a query string at `&` and `=`, and calls `parameter` with the still-encoded name and value of each part.
    /// A part without `=` has an empty value.
    public static func forEachParameter(
        _ bytes: RawSpan, _ query: Range<Int>, _ parameter: (_ name: Range<Int>, _ value: Range<Int>) -> Void
    ) {
        var start = query.lowerBound
        while start < query.upperBound {
            var end = start
            var equals: Int?
            while end < query.upperBound, bytes.byte(end) != 38 {
                if equals == nil, bytes.byte(end) == 61 { equals = end }
                end += 1
            }
            if end > start {
                let split = equals ?? end
                parameter(start..<split, min(split + 1, end)..<end)
            }
            start = end + 1
        }
    }
}
