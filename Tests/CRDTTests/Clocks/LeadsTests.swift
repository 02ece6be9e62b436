import CRDT
import Testing

@Suite("Clock leads")
struct LeadsTests {
    private let first = ReplicaID(1), second = ReplicaID(2)

    @Test("convert a stamp to wall time with the lead that its log had at that stamp")
    func wallTime() {
        var leads = Leads()
        leads.set(5_000, of: first, from: stamp(6_000).time)
        leads.set(9_000, of: first, from: stamp(11_000).time)
        let stamps = [999, 6_000, 6_999, 11_000].map { stamp($0) }
        #expect(stamps.map(leads.wallMs(of:)) == [999, 1_000, 1_999, 2_000])
        #expect(leads.wallMs(of: stamp(11_000, by: 2)) == 11_000)
        #expect(leads.leadMs(of: first) == 9_000 && leads.leadMs(of: second) == 0)
    }

    @Test("store nothing for a lead of zero or a repeated change")
    func repetition() {
        var leads = Leads()
        leads.set(0, of: first, from: 1)
        #expect(leads == Leads())
        for _ in 0..<2 {
            for (leadMs, from) in [(5, 10), (0, 20), (5, 30)] as [(UInt64, UInt64)] {
                leads.set(leadMs, of: first, from: from)
            }
        }
        #expect(leads.changes[first]?.map(\.leadMs) == [5, 0, 5])
    }

    @Test("ignore the lead of a clock that is far behind, except on that clock's node")
    func clockBehind() {
        var leads = Leads()
        leads.set(86_400_000, of: second, from: stamp(100_000_000).time)
        #expect(leads.stampMs(atWallMs: 100_000_500) == 100_000_500)
        leads.setOwn(86_400_000, from: stamp(100_000_000).time)
        #expect(leads.stampMs(atWallMs: 13_600_500) == 100_000_500)
    }

    @Test("convert times without a log in both directions", arguments: [0, 999, 1_000, 1_999, 2_000, 50_000])
    func roundTrip(wallMs: UInt64) {
        var leads = Leads()
        leads.set(5_000, of: first, from: stamp(6_000).time)
        leads.set(9_000, of: second, from: stamp(11_000).time)
        let stampMs = leads.stampMs(atWallMs: wallMs)
        #expect(stampMs - wallMs == (wallMs < 1_000 ? 0 : wallMs < 2_000 ? 5_000 : 9_000))
        #expect(leads.wallMs(atStampMs: stampMs) == wallMs)
    }
}
