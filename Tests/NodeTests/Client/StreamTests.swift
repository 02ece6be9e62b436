import Testing

@testable import CLISupport

@Suite("Streams of lines and events")
struct StreamTests {
    @Test("A byte stream in any pieces is split into lines, and an endless line is delivered in parts")
    func lines() {
        let text = Array("one\n\ntwo and\nthree".utf8)
        for cut in 0...text.count {
            var splitter = LineSplitter()
            var lines: [String] = []
            let take = { (line: ArraySlice<UInt8>) in lines.append(String(decoding: line, as: UTF8.self)) }
            splitter.feed(text[..<cut], take)
            splitter.feed(text[cut...], take)
            splitter.finish(take)
            splitter.finish(take)
            #expect(lines == ["one", "", "two and", "three"], "cut at \(cut)")
        }
        var splitter = LineSplitter(maximum: 4)
        var sizes: [Int] = []
        for _ in 0..<3 { splitter.feed([1, 2, 3]) { sizes.append($0.count) } }
        splitter.finish { sizes.append($0.count) }
        #expect(sizes == [6, 3])
    }

    @Test("A stream in any pieces is split into events")
    func events() {
        let stream = Array(
            "data: one\n\n: hello\r\ndata: two\r\ndata:more\r\n\r\nevent: x\ndata: {}\n\ndata: half".utf8)
        for size in [1, 2, 3, 7, 100] {
            var (events, found) = (ServerEvents(), [String]())
            for start in stride(from: 0, to: stream.count, by: size) {
                events.feed(stream[start..<min(start + size, stream.count)]) {
                    found.append(String(decoding: $0, as: UTF8.self))
                }
            }
            #expect(found == ["one", "two\nmore", "{}"], "in pieces of \(size)")
        }
    }
}
