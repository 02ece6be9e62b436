/// The result of evaluating a `GET` with conditions and a range against one representation (RFC 9110, section 13.2.2).
package enum RangeSelection: Equatable, Sendable {
    case whole
    case part(Range<Int>)
    case notModified
    case preconditionFailed
    case unsatisfiable

    /// - Parameters:
    ///   - headers: The values of `If-Match`, `If-None-Match`, `If-Range` and `Range`, by these names.
    ///   - tag: The representation's strong entity tag, with its quotes.
    package init(_ headers: [String: String], tag: String, size: Int) {
        func header(_ name: String, includes tags: String...) -> Bool? {
            headers[name]?.split { ", \t".contains($0) }.contains { $0 == "*" || tags.contains(String($0)) }
        }
        if header("If-Match", includes: tag) == false {
            self = .preconditionFailed
        } else if header("If-None-Match", includes: tag, "W/" + tag) == true {
            self = .notModified
        } else if let range = headers["Range"], headers["If-Range"] ?? tag == tag {
            self = Self.select(range, size: size)
        } else {
            self = .whole
        }
    }

    /// Ignores other units, several ranges and invalid ones, as section 14.2 allows.
    private static func select(_ range: String, size: Int) -> Self {
        let bounds = range.dropFirst("bytes=".count).split(separator: "-", omittingEmptySubsequences: false)
        guard range.lowercased().hasPrefix("bytes="), bounds.count == 2,
            bounds.joined().allSatisfy({ $0.isASCII && $0.isNumber })
        else { return .whole }
        let numbers: [Int?] = bounds.map { $0.isEmpty ? nil : Int($0) ?? .max }
        switch (numbers[0], numbers[1]) {
        case (nil, nil): return .whole
        case (nil, 0?): return .unsatisfiable
        case (nil, let length?): return size == 0 ? .whole : .part(max(0, size - length)..<size)
        case (let first?, let last?) where last < first: return .whole
        case (let first?, let last):
            return first < size ? .part(first..<min(last ?? size, size - 1) + 1) : .unsatisfiable
        }
    }
}
