import CLISupport
import Foundation
import JSON
import Testing

@testable import Commands
@testable import HyphaClient

private func json(_ text: String) throws -> JSONValue { try JSONValue(Array(text.utf8)) }

@Suite("Output of the client commands")
struct DisplayTests {
    @Test("Columns are as wide as their widest cell, and control characters in the data are escaped")
    func table() {
        var table = Table(["A", "LONG", "N"], rightAligned: [2])
        table.add(["x\u{1b}[31m", "y", "5"])
        table.add(["é", "", "123"])
        #expect(table.text == "A            LONG    N\nx\\u{1b}[31m  y       5\né                  123\n")
    }

    @Test("The member list marks the queried node and shows how much each member has read")
    func members() throws {
        let text = membersText(
            try json(
                """
                {"name":"node-1","replica":"aa","members":[
                {"name":"node-1","replica":"aa","state":"alive","url":"h:1","gossip":"g:1","incarnation":"1.0","roster":"voter","version":"0.2.0","read":{"aa":7,"bb":5}},
                {"name":"node-2","replica":"bb","state":"dead","url":null,"gossip":"g:2","incarnation":"1.2","found":"join","roster":"pending","read":{}},
                {"name":"node-3","replica":"cc","state":"dead","url":null,"gossip":"g:3","incarnation":"1.0","roster":"none","read":{}}],
                "reachable":1,"cluster":"hypha"}
                """))
        #expect(
            text == """
                NAME      STATE  URL  GOSSIP  INCARNATION  READ  REPLICA  VERSION  FOUND BY  ROSTER
                node-1 *  alive  h:1  g:1     1.0            12  aa       0.2.0              voter
                node-2    dead        g:2     1.2             0  bb                join      pending
                node-3    dead        g:3     1.0             0  cc                          none
                1 of 2 reachable from node-1 (*)

                """)
    }

    @Test("Signals are shown with bars and the time of the reading")
    func signals() throws {
        let signals = [try json(#"{"scope":"ui","pattern":"p","strength":0.52499,"last_updated":"t"}"#)]
        #expect(
            signalsText(signals, tick: 1_795_254_300_000) == """
                SCOPE  PATTERN  STRENGTH                        UPDATED
                ui     p           0.525  ██████████▌           t
                1 signal at 2026-11-21T09:45:00.000Z

                """)
        #expect(signalsText([], tick: nil) == "no signals\n")
    }

    @Test("An event is always one line, and a long payload is truncated")
    func event() throws {
        let text = eventText(
            try json(
                #"{"id":"1","timestamp":"T","type":"reward","scope":"a\nb","agent_id":"ada","payload":{"x":"\n"}}"#))
        #expect(text == "T  reward    a\\nb              ada           {\"x\":\"\\n\"}  1")
        let onTopic = try json(
            #"{"id":"2","timestamp":"T","topic":"jobs.build","type":"done","source":"bob","data":7}"#)
        #expect(eventText(onTopic) == "T  done      jobs.build        bob           7  2")
        let long = eventText(try json(#"{"scope":"s","payload":"\#(String(repeating: "x", count: 500))"}"#))
        #expect(long.count < 220 && long.contains("x…") && !long.contains("\n"))
    }

    @Test("watch subscribes to the given patterns, or to all topics and scopes")
    func watch() {
        #expect(EventFollowCommand(scope: "ui.>").filters.map { $0.json } == [["scope": "ui.>"]])
        #expect(EventFollowCommand().filters.map { $0.json } == [["topic": ">"], ["scope": ">"]])
    }

    @Test("Decimals are shortened and padded, and halves are rounded away from zero")
    func decimals() {
        let rows: [(Double, Int, String)] = [
            (0, 3, "0.000"), (0.5, 0, "1"), (1.0005, 2, "1.00"), (-0.125, 2, "-0.13"), (-0.001, 2, "0.00"),
            (12.999, 1, "13.0"),
            (.infinity, 1, "inf"),
        ]
        for (value, places, expected) in rows { #expect(fixed(value, places) == expected) }
        #expect(
            bar(0.5, width: 4) == "██" && bar(0.53125, width: 4) == "██▏" && bar(9, width: 2) == "██"
                && bar(-1, width: 2) == "")
    }

    @Test("A benchmark's result is printed as readable text and as one line of JSON")
    func benchResult() throws {
        var delays = DelayHistogram()
        for value in [1_000_000, 2_000_000, 3_000_000] as [UInt64] { delays.record(value) }
        var load = Load()
        load.durationMs = 2_000
        let clean = BenchResult(title: "post", load: load, unit: "requests", delays: delays, faults: [("errors", 0)])
        #expect(clean.isClean)
        let value = try json(clean.output(json: true))
        #expect(
            value["requests"]?.double == 3 && value["requests_per_second"]?.double == 1.5
                && value["errors"]?.double == 0)
        #expect(value["p50_ms"].flatMap(\.double).map { abs($0 - 2) < 0.04 } == true && value["p999_ms"]?.double == 3)
        #expect(clean.output(json: false).hasPrefix("post, 2.0 s at http://127.0.0.1:5000\n  requests/s    1\n"))
        let faulty = BenchResult(
            title: "post", load: load, unit: "requests", delays: delays, faults: [("out_of_order", 1_234)],
            firstError: "HTTP 400")
        #expect(!faulty.isClean && faulty.output(json: false).contains("1234 out of order\n  first error   HTTP 400\n"))
        #expect(
            !BenchResult(title: "", load: load, unit: "", delays: DelayHistogram(), faults: []).isClean,
            "nothing is no success")
        #expect(grouped(0) == "0" && grouped(999) == "999" && grouped(-1_234_567) == "-1,234,567")
    }

    @Test("A benchmark's request is well formed, and its variable parts keep its length constant")
    func template() throws {
        var template = EventTemplate(run: 0xab, nodes: [.local])
        let length = template.bytes.count
        template.fill(publisher: 3, sequence: 1_234_567, nanoseconds: 42)
        #expect(template.bytes.count == length)
        let text = String(decoding: template.bytes, as: UTF8.self)
        let body = try #require(text.components(separatedBy: "\r\n\r\n").last)
        #expect(text.contains("\r\nContent-Length: \(body.utf8.count)\r\n"))
        let event = try json(body)
        #expect(event["scope"]?.string == "bench.s67" && event["trace_id"]?.string == "trace-000000ab0012d687")
        var hint = 0
        let mark = Mark.find(in: template.bytes.span.bytes, run: 0xab, hint: &hint)
        #expect(mark == Mark(run: 0xab, publisher: 3, sequence: 1_234_567, nanoseconds: 42))
        #expect(event["payload"]?["mark"]?.string?.utf8.count == Mark.byteCount)
    }
}
