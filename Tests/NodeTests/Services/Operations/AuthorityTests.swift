import CRDT
import Gossip
import Testing

@testable import Access
@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

@Suite("No authority by default")
struct AuthorityTests {
    private static let event = #"{"topic":"pay","type":"t","source":"boss"}"#

    @Test("Input of a session that was refused, has closed or never existed is dropped", arguments: 0..<3)
    func unknownSession(variant: Int) {
        var world = NodeWorld(clocksAheadMs: [0])
        if variant == 0 { world.feed(.sessionOpened(SessionID(5), by: Credential(nil, .network)), [], to: 0) }
        if variant == 1 {
            world.open(5, at: 0)
            world.close(5, at: 0)
        }
        world.sendText(5, #"{"type":"publish","event":\#(Self.event)}"#, to: 0)
        world.sendText(5, #"{"type":"subscribe","group":"g","filter":{"topic":">"}}"#, to: 0)
        #expect(world.send(0, .get("/api/events/topic/pay?limit=9")).text == "[]")
        #expect(world.sent[0].isEmpty && world.nodes[0].engine.kernel.documents.count == 0)
    }

    @Test("A request without a credential is refused before it waits for its clock")
    func refusedBeforeWaiting() {
        var world = NodeWorld(clocksAheadMs: [0])
        let (request, clock) = (Request.get("/api/events?limit=1"), CompactVector(ReplicaID(99), sequence: 7))
        #expect(world.feed(.request(RequestID(1), request, by: .local, after: clock), [], to: 0) == nil)
        #expect(
            world.feed(.request(RequestID(2), request, by: Credential(nil, .network), after: clock), [], to: 0)?.status
                == 401)
    }

    @Test("A caller keeps its grants on the way to a coordinator")
    func forwardedCaller() throws {
        let grants = Grants(try ["act agent {me}", "not read task a.*", "read task >"].map { try Grant($0, me: "*") })
        let rights = Rights(subject: "*", isAuthenticated: true, grants: grants, limits: .init(documentsBytes: 9))
        for caller in [Caller("*", identity: nil, rights: rights), .node(as: "é"), .nobody] {
            var bytes: [UInt8] = []
            caller.encode(into: &bytes)
            var cursor = ByteCursor(bytes.span.bytes)
            #expect(try Caller(&cursor, bytes.span.bytes) == caller)
        }
    }

    @Test("A signed credential and its session end when its key is no longer trusted")
    func signers() {
        var world = NodeWorld(clocksAheadMs: [0])
        let credential = Credential(
            nil, .statement(.init(subject: "ada", roles: ["agent"], untilMs: 1 << 50, signers: ["k"])))
        func status() -> UInt16? {
            world.feed(.request(RequestID(1), .get("/api/access/me"), by: credential), [], to: 0)?.status
        }
        #expect(status() == 401)
        world.feed(.signers(.webTokens, ["k"]), [], to: 0)
        world.feed(.sessionOpened(SessionID(5), by: credential), [], to: 0)
        #expect(status() == 200 && world.nodes[0].engine.sessions.ids.count == 1)
        world.feed(.signers(.webTokens, ["other"]), [], to: 0)
        #expect(world.nodes[0].engine.sessions.ids.isEmpty && status() == 401)
    }
}

@Suite("Rate limits and the audit of refusals")
struct RateLimiterTests {
    private func rights(_ name: String, isAuthenticated: Bool = true, _ limits: Rights.Limits = .init()) -> Rights {
        Rights(subject: name, isAuthenticated: isAuthenticated, grants: Grants([]), limits: limits)
    }

    private func admits(_ limiter: inout RateLimiter, _ rights: Rights, requests: Int = 1, atMs: UInt64) -> Bool {
        (try? limiter.charge(requests: requests, bytes: 0, to: rights, now: Instant(milliseconds: atMs))) != nil
    }

    @Test("A caller without a role has 100,000 requests in 10 s, and others are not affected")
    func defaults() {
        var limiter = RateLimiter()
        #expect(admits(&limiter, rights("ada"), requests: 100_000, atMs: 0))
        #expect(!admits(&limiter, rights("ada"), atMs: 9_999))
        #expect(admits(&limiter, rights("bob"), atMs: 9_999))
        #expect(admits(&limiter, rights("ada"), atMs: 10_000))
    }

    @Test("Clients without a credential cannot escape their limit by changing their name")
    func anonymous() {
        var limiter = RateLimiter()
        #expect(admits(&limiter, rights("ada", isAuthenticated: false), requests: 100_000, atMs: 0))
        #expect(!admits(&limiter, rights("bob", isAuthenticated: false), atMs: 0))
    }

    @Test("Expensive requests are refused until their work is paid off")
    func work() {
        var limiter = RateLimiter()
        #expect(admits(&limiter, rights("ada"), atMs: 0))
        limiter.charge(microseconds: 550_001, to: rights("ada").owner, inTenant: false, now: Instant(milliseconds: 0))
        #expect(admits(&limiter, rights("bob"), atMs: 0))
        #expect(!admits(&limiter, rights("ada"), atMs: 100))
        #expect(admits(&limiter, rights("ada"), atMs: 101))
    }

    @Test("At a tenant's limit, its largest callers are refused first, and its operator is not")
    func tenant() {
        var limiter = RateLimiter()
        func use(ms: Int, _ name: String) {
            limiter.charge(
                microseconds: ms * 1_000, to: rights(name).owner, inTenant: true, now: Instant(milliseconds: 0))
        }
        use(ms: 1, "small")
        use(ms: 400, "a")
        #expect(admits(&limiter, rights("a"), atMs: 0))
        use(ms: 400, "b")
        #expect(!admits(&limiter, rights("a"), atMs: 0) && admits(&limiter, rights("small"), atMs: 0))
        for name in ["c", "d"] { use(ms: 400, name) }
        #expect(!admits(&limiter, rights("new"), atMs: 0) && admits(&limiter, .unrestricted, atMs: 0))
        #expect(admits(&limiter, rights("a"), atMs: 1_200))
    }

    @Test("A debt of any size ends after ten seconds, and does not stop the others in the tenant")
    func longestDebt() {
        var limiter = RateLimiter()
        limiter.charge(microseconds: 1 << 40, to: rights("ada").owner, inTenant: true, now: Instant(milliseconds: 0))
        #expect(admits(&limiter, rights("bob"), atMs: 0))
        #expect(!admits(&limiter, rights("ada"), atMs: 9_999) && admits(&limiter, rights("ada"), atMs: 10_000))
    }

    @Test("A flood of refusals from any number of hosts yields a limited number of events, which count all of them")
    func audit() {
        var (audit, counts) = (RefusalAudit(), [Int]())
        for ms in UInt64(0)...60_000 {
            if ms < 5_000 { audit.note(failedFrom: "host\(ms % 1_000)", "false", Instant(milliseconds: ms)) }
            for (_, fields) in audit.takeDue(Instant(milliseconds: ms)) {
                counts.append(Int(fields["count"]?.whole ?? 0))
            }
        }
        #expect(counts.count == 202 && counts.reduce(0, +) == 5_000 && audit.wake == nil)
    }
}
