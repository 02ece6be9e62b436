import CRDT
import Testing

@testable import Gossip

@Suite("Frames that only release 0.3.0 sends")
struct NoticeTests {
    /// Gives node 0 a frame from its linked peer, and returns the frames that it passes to the engine.
    private func receive(_ type: Frame.FrameType, _ body: [UInt8]) throws -> [[UInt8]] {
        var world = LinkWorld(2)
        world.linkAll()
        let link = try #require(world.linkID(0, 1))
        var frame: [UInt8] = []
        let start = Frame.begin(type, into: &frame)
        frame += body
        _ = Frame.end(start, into: &frame)
        var (cluster, effects, out) = (world.clusters[0], [Cluster.Effect](), [UInt8]())
        cluster.handle(.linkFrame(link), frame.span.bytes, now: world.now, into: &effects, &out)
        #expect(cluster.mesh.isOpen(link) && cluster.unknownFrames == 0)
        var passed: [[UInt8]] = []
        for case .frame(ReplicaID(2), .presence, let range) in effects { passed.append(Array(frame[range])) }
        return passed
    }

    private func notice(about origin: UInt64) -> [UInt8] {
        var body: [UInt8] = []
        body.append(replica: ReplicaID(origin))
        body.append(varint: 1)
        body.append(littleEndian: UInt64(101))
        return body + [16, 5, 1] + [1, 7] + [2, 8, 9]
    }

    @Test("The frames in a notice reach the engine, unless they are about another node")
    func unwrapped() throws {
        #expect(try receive(.notice, notice(about: 2)) == [[7], [8, 9]])
        #expect(try receive(.notice, notice(about: 3)).isEmpty)
    }

    @Test("A reserved frame is skipped", arguments: [64, 65, 66, 68] as [UInt8])
    func reserved(number: UInt8) throws {
        let type = try #require(Frame.FrameType(rawValue: number))
        #expect(try receive(type, [2, 1]).isEmpty)
    }
}
