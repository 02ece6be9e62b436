import CRDT
import Gossip
import Testing

@testable import Engine

@Suite("Warnings")
struct WarningMonitorTests {
    private func at(_ seconds: Int) -> Instant { Instant(microseconds: UInt64(seconds) * 1_000_000) }

    private func chats(_ used: Int) -> Readings {
        var readings = Readings()
        readings.levels = [Level(name: "chats", used: used, limit: 1_600, remedy: "delete some")]
        return readings
    }

    @Test("A warning about a limit ends only well below the amount at which it began")
    func hysteresis() {
        var monitor = WarningMonitor()
        let rows: [(Int, HealthWarning.Code?)] = [
            (1_199, nil), (1_200, .nearLimit), (1_499, .nearLimit), (1_500, .atLimit), (1_420, .atLimit),
            (1_419, .nearLimit), (1_120, .nearLimit), (1_119, nil), (1_199, nil),
        ]
        for (used, code) in rows {
            _ = monitor.update(node: chats(used), now: at(0))
            #expect(monitor.warnings.first?.code == code, "\(used)")
        }
    }

    @Test("An amount that swings is logged once a minute, and the log ends with its final state")
    func swinging() {
        var monitor = WarningMonitor()
        let lines = (0..<600).flatMap { monitor.update(node: chats($0 < 90 && $0 % 2 == 1 ? 0 : 1_600), now: at($0)) }
        #expect(lines.map(\.level) == [.warning, .info, .warning, .info, .warning])
    }

    @Test("A warning about a share lasts for a minute after the latest write that has caused it")
    func shares() {
        var (monitor, readings) = (WarningMonitor(), chats(800))
        readings.nearShare["chats"] = 5
        let rows: [(Int, Int?, HealthWarning.Code?)] = [
            (0, nil, .nearShare), (1, 1, .atShare), (30, 2, .atShare), (89, 2, .atShare), (90, 2, nil), (91, 2, nil),
        ]
        for (second, refusals, code) in rows {
            readings.atShare["chats"] = refusals
            _ = monitor.update(node: readings, now: at(second))
            #expect(monitor.warnings.first?.code == code, "\(second)")
        }
    }

    @Test("A partition is logged only if it lasts, and once for all tenants")
    func partition() {
        var (monitor, node, tenant) = (WarningMonitor(), Readings(), Readings())
        node.conditions = [HealthWarning(.noMajority, "alone")]
        tenant.conditions = [HealthWarning(.noMajority, tenant: "acme", "alone")]
        let counts = [0, 4, 5, 6].map { monitor.update(node: node, tenants: [tenant], now: at($0)).count }
        #expect(counts == [0, 0, 1, 0] && monitor.warnings == node.conditions)
        _ = monitor.update(node: Readings(), tenants: [tenant], now: at(7))
        #expect(monitor.warnings == tenant.conditions)
    }

    @Test("A disk is low below a tenth of its size, unless 10 GiB are free")
    func disk() {
        var (monitor, readings) = (WarningMonitor(), Readings())
        for (free, capacity, isLow) in [(4, 40, false), (3, 40, true), (4, 40, true), (5, 40, false), (10, 999, false)]
        {
            readings.disk = (free << 30, capacity << 30)
            _ = monitor.update(node: readings, now: at(0))
            #expect(monitor.warnings.isEmpty != isLow, "\(free) of \(capacity) GiB")
        }
    }
}
