import Engine
import Gossip
import HyphaClient
import JSON
import ModelAPI
import Testing
import Transport

@testable import Gateway
@testable import Models

@Suite("The routing of model calls")
struct ModelRoutingTests {
    private let start = ContinuousClock.now

    private func at(_ seconds: Int) -> ContinuousClock.Instant { start + .seconds(seconds) }

    /// A server after its first poll.
    private func polledServer(ownedBy owner: String) throws -> ServerState {
        var server = ServerState()
        server.add("p", isDiscovered: true, now: start)
        server.learn(otherUse: nil, now: start)
        _ = server.beginPoll(now: start)
        let text = #"{"data":[{"id":"m","permissions":[],"max_model_len":512,"owned_by":"\#(owner)"}]}"#
        let list = ModelList(try JSONValue(Array(text.utf8)))
        server.endPoll(.list(try #require(list)), now: start)
        return server
    }

    @Test("Polls and calls exclude each other")
    func exclusion() throws {
        var server = try polledServer(ownedBy: "vllm")
        #expect(server.list(of: "p")?.models["m"]?.contextTokens == 512)
        server.enter(1)
        server.requestLists(now: at(5))
        let whileBusy = server.beginPoll(now: at(5))
        server.leave(1, .responded, now: at(6))
        let afterwards = server.beginPoll(now: at(6))
        server.enter(2)
        #expect(whileBusy == nil && afterwards == "p" && server.requests(before: 2) == 1)
        server.endPoll(.abandoned, now: at(7))
        #expect(server.requests(before: 2) == 0 && !server.isFailing(now: at(7)))
    }

    @Test("A first poll waits while another gateway uses the server", arguments: ServerTolerance.allCases)
    func permission(tolerance: ServerTolerance) {
        var server = ServerState()
        server.add("p", isDiscovered: true, now: start)
        let unasked = server.beginPoll(now: start)
        server.learn(otherUse: tolerance, now: start)
        let isPolled = server.beginPoll(now: start) != nil
        #expect(unasked == nil)
        #expect(isPolled == (tolerance == .concurrent))
        #expect(server.needsPermission(now: start) != isPolled)
    }

    @Test("Only a concurrent server is polled by the clock, and fails by silence", arguments: ["vllm", "me", "other"])
    func timer(owner: String) throws {
        var server = try polledServer(ownedBy: owner)
        let isPolled = server.beginPoll(now: at(2)) != nil
        server.requestLists(now: at(2))
        _ = server.beginPoll(now: at(2))
        server.endPoll(.silent, now: at(7))
        #expect(isPolled == (owner == "vllm") && server.isFailing(now: at(7)) == isPolled)
    }

    @Test("A route fails for everyone only after three owners, and one owner cannot prolong that")
    func health() {
        var health = RouteHealth()
        let (early, late) = (Instant(milliseconds: 0), Instant(milliseconds: 30_000))
        let names: [Name] = ["eve", "eve", "eve", "bob"]
        for name in names { health.noteFailure(of: [name], Owner(key: name), now: early) }
        #expect(health.isFailing(for: ["eve"], now: early) && !health.isFailing(for: ["bob"], now: early))
        health.noteFailure(of: ["cy"], Owner(key: "cy"), now: early)
        #expect(health.isFailing(for: ["ada"], now: early) && !health.isFailing(for: ["eve"], now: late))
        health.noteFailure(of: ["eve"], Owner(key: "eve"), now: late)
        #expect(!health.isFailing(for: ["ada"], now: late))
    }

    @Test("Each choice of a stream needs a finish reason")
    func choices() {
        var end = StreamEnd()
        end.read(["choices": [["index": 0, "finish_reason": "stop"], ["index": 1, "finish_reason": ""]]])
        #expect(!end.isComplete)
        end.read(["choices": [["index": 0], ["index": 1, "finish_reason": "length"]]])
        #expect(end.isComplete)
    }

    @Test("The id of a stored response can be nested, and cannot lead to another path")
    func ids() throws {
        var id = try #require(StoredResponseID(original: "resp_1", server: "0123456789abcdef", model: "a/é_b"))
        id.signature = 0xfedc_ba98_7654_3210
        let suffix = String(id.description.dropFirst(6))
        #expect(StoredResponseID("\(id)") == id && StoredResponseID("\(id)" + suffix)?.original == "\(id)")
        for text in ["resp_1", "resp_hypha00", suffix, ".." + suffix, "a/b" + suffix, "a?b" + suffix, "\(id)0"] {
            #expect(StoredResponseID(text) == nil, "\(text)")
        }
    }

    @Test("A caller's large requests hold up only its own, and a cancelled one never runs")
    func lanes() async throws {
        let (lanes, gate) = (Lanes(), Transport.Semaphore())
        let (begun, signal) = AsyncStream<Int>.makeStream()
        func submit(_ number: Int, by caller: String) -> Task<Void, any Error> {
            var offer = GatewayFrame.Offer()
            (offer.caller, offer.bodyBytes) = (caller, Lanes.smallBytes + 1)
            return Task { [offer] in
                try await lanes.run(for: offer) {
                    signal.yield(number)
                    if number == 1 { gate.wait() }
                }
            }
        }
        let first = submit(1, by: "eve")
        _ = await begun.first { $0 == 1 }
        let cancelled = submit(2, by: "eve")
        try await submit(3, by: "ada").value
        cancelled.cancel()
        _ = await cancelled.result
        gate.signal()
        try await first.value
        try await submit(4, by: "eve").value
        signal.finish()
        let rest = await begun.reduce(into: [Int]()) { $0.append($1) }
        #expect(rest == [3, 4])
    }
}
