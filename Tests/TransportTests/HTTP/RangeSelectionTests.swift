import Testing

@testable import Transport

@Suite("Ranges and conditions")
struct RangeSelectionTests {
    private func select(_ headers: [String: String], size: Int = 10) -> RangeSelection {
        RangeSelection(headers, tag: #""t""#, size: size)
    }

    @Test("A range is cut to the size, and an invalid one is ignored")
    func ranges() {
        let huge = String(repeating: "9", count: 30)
        let rows: [String: RangeSelection] = [
            "0-0": .part(0..<1), "2-": .part(2..<10), "9-\(huge)": .part(9..<10), "-3": .part(7..<10),
            "-\(huge)": .part(0..<10), "10-": .unsatisfiable, "\(huge)-": .unsatisfiable, "-0": .unsatisfiable,
            "5-4": .whole, "-": .whole, "": .whole, "+1-2": .whole, "0-1,3-4": .whole,
        ]
        for (range, expected) in rows { #expect(select(["Range": "bytes=\(range)"]) == expected, "\(range)") }
        #expect(select(["Range": "lines=0-1"]) == .whole)
        #expect(select(["Range": "bytes=0-"], size: 0) == .unsatisfiable)
        #expect(select(["Range": "bytes=-1"], size: 0) == .whole)
    }

    @Test("Conditions come before the range, and only If-None-Match accepts a weak tag")
    func conditions() {
        let rows: [(String, String, RangeSelection)] = [
            ("If-Match", #""s", "t""#, .part(1..<10)), ("If-Match", #"W/"t""#, .preconditionFailed),
            ("If-None-Match", #"W/"t""#, .notModified), ("If-None-Match", "*", .notModified),
            ("If-None-Match", #""s""#, .part(1..<10)), ("If-Range", #""t""#, .part(1..<10)),
            ("If-Range", #"W/"t""#, .whole),
        ]
        for (name, value, expected) in rows {
            #expect(select(["Range": "bytes=1-", name: value]) == expected, "\(name): \(value)")
        }
    }
}
