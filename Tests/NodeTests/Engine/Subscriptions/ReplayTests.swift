import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import JSON
@testable import NodeCore

@Suite("A replay from the archive")
struct ArchiveReplayTests {
    /// The event at a position, as another node has accepted it later.
    private func copy(ofEventAt position: Int, in engine: borrowing Engine, laterMs: UInt64) throws -> ArchivedEvent {
        let held = ArchivedEvent(at: position, in: engine.kernel)
        let event = try #require(held)
        let json = event.json
        var bytes: [UInt8] = []
        ArchivedEvent.encode(
            EntryName(log: ReplicaID(0xb2), sequence: 1), time: event.time + (laterMs << 16), wallMs: event.wallMs,
            isCanonical: true, copies: [], json: json.span.bytes, into: &bytes)
        var cursor = ByteCursor(0..<bytes.count)
        return try ArchivedEvent(&cursor, bytes.span.bytes)
    }

    @Test(
        "skips the copy in the log of an event that it has sent, but not another use of the id",
        arguments: [200, EventIndex.sameEventMs + 1])
    func copyInLog(laterMs: UInt64) throws {
        var world = NodeWorld()
        world.open(1, at: 0)
        #expect(world.post(0, id: id(1), "test", "{}").status == 201)
        let node = world.nodes[0]
        let positions = node.engine.kernel.index.positions(from: 0, wanting: [.everySEMPEvent])
        let position = try #require(positions.last)
        let archived = try copy(ofEventAt: position, in: node.engine, laterMs: laterMs)
        var resume = Resume(at: position, in: node.engine.kernel.cluster.log, now: world.now)
        resume.replay = ArchiveReplay(end: VersionVector(), entries: EntrySet(), inMemory: [], unsent: [archived])

        world.act(0) { core, reaction in
            _ = Replays.replayArchive(
                SessionID(1), &resume, [.everySEMPEvent], core.engine.sessions, core.engine.retained,
                &core.engine.history, &core.engine.kernel, &reaction)
        }

        #expect(world.sent[0].last?.text.contains(id(1)) == true)
        let isSkipped = Replays.hasSeenCopy(ofEventAt: position, resume, node.engine.kernel)
        #expect(resume.replay == nil)
        #expect(isSkipped == (laterMs <= EventIndex.sameEventMs))
    }
}
