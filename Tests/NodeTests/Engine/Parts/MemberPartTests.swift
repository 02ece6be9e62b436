import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import JSON

@Suite("The parts that follow the members")
struct MemberPartTests {
    private let bench = KernelBench()

    @Test("A lease is renewed only while decisions use it")
    func lease() {
        var (lease, waits) = (MajorityLease(), PeerWaits())
        #expect(lease.wake == nil)
        let isHeld = bench.step { lease.leasedMajority(at: $1.now, $0).isHere }
        bench.step { lease.renew(&waits, &$0, &$1) }
        let intervalMs = bench.kernel.settings.profile.probeIntervalMs
        #expect(isHeld && lease.wake == bench.now.advanced(milliseconds: intervalMs))

        bench.pass(milliseconds: (MajorityLease.idleIntervals + 1) * intervalMs)
        bench.step { lease.renew(&waits, &$0, &$1) }
        #expect(lease.wake == nil)
    }

    @Test("A node without peers is its own quorum, but only for a field that exists", arguments: Quorum.allCases)
    func peerWaits(quorum: Quorum) throws {
        var waits = PeerWaits()
        try bench.put(DocumentKind.roster.name("a"), [.create, .set(field: "f", value: [])])
        let stored = ["f", "g"].map { field in
            bench.step { waits.isStored(field, of: .roster, "a", by: quorum, &$0, &$1) }
        }
        #expect(stored == [true, false] && !waits.awaitsCopies)
    }

    @Test("A step of the system time is followed once a majority agrees, unless it exceeds a day", arguments: [1, 25])
    func systemTime(hours: UInt64) throws {
        var time = SystemTime()
        let wallMs = KernelBench.startMs + hours * 3_600_000
        bench.step { time.set(wallMs: wallMs, &$0, &$1) }
        #expect(bench.step { kernel, _ in time.warning(kernel) } != nil)

        var response: [UInt8] = [0]
        response.append(varint: wallMs)
        try bench.step { try time.receive(response.span.bytes, from: KernelBench.peer, &$0, &$1) }
        let warns = bench.step { kernel, _ in time.warning(kernel) != nil }
        #expect(warns == (hours > 24))
    }

    @Test("After a long absence, a node refuses reads until its search for peers has ended")
    func staleness() {
        var staleness = Staleness(until: bench.now)
        bench.step { staleness.beginSearch(hasPeers: true, wasLongAway: true, now: $1.now, &$0) }
        #expect(bench.isIn(.stale) && bench.isIn(.catchingUp))
        bench.pass(milliseconds: bench.kernel.settlingMs)
        bench.step { staleness.advance(&$0, &$1) }
        #expect(!bench.isIn(.stale) && !bench.isIn(.catchingUp))
    }

    @Test("A removal takes effect when its document is read, and a node cannot remove itself")
    func removals() throws {
        var state = RemovalState()
        let removal = Removals().next(of: KernelBench.peer, by: ReplicaID(1), .majority)
        try bench.put(RemovalState.document, [.create, .set(field: removal.field, value: removal.json.encoded())])
        #expect(bench.kernel.cluster.removed.isEmpty)
        bench.step { kernel, _ in state.read(&kernel) }
        #expect(bench.kernel.cluster.removed == [KernelBench.peer])
        let statuses = ["n", "nobody"].map { name in
            bench.refusal { kernel, _ in _ = try state.deadMember(named: name, kernel) }?.status
        }
        #expect(statuses == [409, 404])
    }

    @Test("A node that looks for its cluster stays out of it, and warns once")
    func joining() {
        let bench = KernelBench {
            ($0.seeds, $0.joins, $0.founding) = ([Address(ipv4: 0x7f00_0001, port: 7_947)], true, .local)
        }
        var (joining, history) = (JoinProgress(), History(hasArchive: false))
        bench.pass(milliseconds: 60_000)
        let warnings = (0..<2).map { _ in
            let next = bench.step { joining.nextAdmission(&history, BlobStore(hasFiles: false, seed: 1), &$0, &$1) }
            #expect(next == .joining)
            return bench.output.list.count
        }
        #expect(warnings == [1, 0])
    }

    @Test("Heartbeats reach a peer, which believes none from far in the future")
    func heartbeats() throws {
        var (ahead, here) = (Heartbeats(startedMs: 0), Heartbeats(startedMs: KernelBench.startMs))
        ahead.add("ada", nowMs: KernelBench.startMs + 10 * Heartbeats.timeoutMs)
        for frame in ahead.takeUnsent() {
            try here.receive(frame.span.bytes, from: KernelBench.peer, nowMs: KernelBench.startMs)
        }
        #expect(here.latest(of: "ada", nowMs: KernelBench.startMs) == KernelBench.startMs + Heartbeats.timeoutMs)
        #expect(!here.hasUnsent)
        here.unlinked(KernelBench.peer)
        #expect(here.hasUnsent)
    }
}
