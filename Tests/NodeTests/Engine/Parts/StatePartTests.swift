import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import JSON

@Suite("The parts that keep the state")
struct StatePartTests {
    private let bench = KernelBench()

    @Test("A purge deletes the matching events that precede it")
    func retainedEvents() throws {
        var (retained, blobs) = (RetainedEvents(), BlobStore(hasFiles: false, seed: 1))
        var positions = [try bench.post(topic: "a.b"), try bench.post(topic: "b.b")]
        try bench.put(RetentionRules.purges, [.create, .set(field: "a.>", value: [])])
        positions.append(try bench.post(topic: "a.b"))
        bench.step { kernel, _ in retained.readRules(History(hasArchive: false), &blobs, &kernel) }
        #expect(positions.map { bench.kernel.holds($0) } == [false, true, true])
    }

    @Test("Without an archive, a search of the history is empty at once")
    func history() throws {
        var history = History(hasArchive: false)
        let query = ArchiveQuery(.filter(.everySEMPEvent), before: nil, most: 10)
        let page = try bench.step { try history.archived(query, RetainedEvents(), &$0, &$1) }
        #expect(page.events.isEmpty && bench.output.list.isEmpty && !history.takeWait())
    }

    @Test("A new event updates the signal that it names")
    func learning() throws {
        var (learning, intake, quotas) = (Learning(SignalState(decay: 0.95)), EventIntake(), QuotaState())
        let request = Array(
            #"{"type":"test","scope":"s","trace_id":"t","agent_id":"ada","payload":{"pattern":"p"}}"#.utf8)
        try bench.step { kernel, reaction in
            let bytes = request.span.bytes
            var fields = EventFields()
            try fields.read(bytes)
            let draft = try SEMPDraft(fields.semp, bytes)
            let patterns = learning.patterns(for: draft, bytes, now: reaction.now, &kernel)
            let (view, stamp) = intake.render(
                draft, bytes, id: kernel.newID(), patterns: patterns, learning, &quotas, &kernel, reaction)
            let json = kernel.scratch
            let position = kernel.write(
                view.kind.entryKind, time: stamp.time, body: json.span.bytes, by: nil, &reaction)
            learning.applyToSignals(view, json.span.bytes, at: position, kernel)
        }
        #expect(learning.signals.map.count == 1)
    }

    @Test("The sweep is due once a minute, and never in safe mode")
    func compaction() {
        var compaction = Compaction()
        func isDue(afterMs: UInt64) -> Bool {
            bench.pass(milliseconds: afterMs)
            return bench.step { compaction.beginSweep(now: $1.now, $0) }
        }
        #expect([0, 59_999, 1].map(isDue) == [true, false, true])
        bench.kernel.settings.isSafeMode = true
        #expect(!isDue(afterMs: 60_000))
    }

    @Test("A node is unhealthy and refuses writes while a file of its directory is missing")
    func missingFile() {
        var store = StoreState()
        let history = History(hasArchive: false)
        func problem(missing path: String?) -> HealthProblem? {
            bench.step {
                store.receive(disk: .fileMissing(path), Learning(SignalState(decay: 0.95)), history, &$0, &$1)
            }
            return bench.step { kernel, _ in
                HealthMonitor().firstProblem(
                    SnapshotTransfers(), JoinProgress(), store, history, BlobStore(hasFiles: false, seed: 1), kernel)
            }
        }
        #expect(problem(missing: "wal-1")?.reason == HealthProblem.filesMissing.reason)
        #expect(bench.refusal { kernel, _ in try kernel.checkWritable() }?.status == 503)
        #expect(problem(missing: nil) == nil)
    }

    @Test("The kernel's mode follows a recovery and a merge")
    func transfers() {
        var transfers = SnapshotTransfers()
        bench.step { kernel, _ in transfers.resume(Merge(own: [], gaps: .close), &kernel) }
        #expect(bench.isIn(.catchingUp))
        #expect(bench.step { kernel, _ in transfers.takeMerge(&kernel) } != nil)
        #expect(!bench.isIn(.catchingUp))

        let recovery = Recovering(blocked: [], ends: VersionVector(), needsPeer: true, until: bench.now)
        bench.step { kernel, _ in transfers.begin(recovery, &kernel) }
        #expect(bench.isIn(.recovering))
        transfers.checkInvariants(bench.kernel.conditions)
    }
}
