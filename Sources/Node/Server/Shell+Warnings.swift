import CRDT
import Engine
import Gossip
import NodeCore
import Transport

/// The warnings of a node and its tenants, and the times of the next check in microseconds of the event loop's clock.
struct WarningChecks {
    var monitor = WarningMonitor()
    /// When the periodic check is due.
    var due: UInt64 = 0
    /// From when on a request for `/health` or `/metrics` causes an additional check.
    var allowed: UInt64 = 0
}

extension Shell {
    /// Updates the warnings, and logs the changes. It reads the cores between inputs, so it also works while a stuck disk
    /// holds back their effects.
    ///
    /// Counting can be slow near a limit, and any client may request `/health`. The pauses therefore grow with the cost:
    /// periodic checks take at most 1 % of a core, and requested ones 10 %.
    func checkWarnings() {
        let began = ProcessorClock.now()
        var node = own.core.readings
        node.levels += clients.levels
        node.certificateLeftMs = certificates.expiryMs.map { Int(clamping: $0) - Int(WallClock.milliseconds()) }
        if let warning = machine.warning {
            node.conditions = [warning] + node.conditions.filter { $0.code != warning.code }
        }
        let others = tenants.instances.values.sorted { $0.tenant < $1.tenant }.map { $0.core.readings }
        for line in warnings.monitor.update(node: node, tenants: others, now: Instant(microseconds: loop.now)) {
            log(line.level, line.text)
        }
        let cost = ProcessorClock.now() - began
        (warnings.due, warnings.allowed) = (loop.now + max(1_000_000, 100 * cost), loop.now + 10 * cost)
    }
}

extension ClientSide {
    /// The levels of the limits that all cores of this node share.
    var levels: [Level] {
        let connections = server.connectionUse
        return [
            Level(
                name: "connections", used: connections.used, limit: connections.limit,
                remedy: "raise the limit on open files (ulimit -n, or LimitNOFILE= of the service), or spread the "
                    + "clients over more nodes"),
            Level(
                name: "client_input_bytes", used: server.counters.inputBytes, limit: server.settings.totalInputBytes,
                remedy: "send fewer large requests at a time, or spread the clients over more nodes"),
            Level(
                name: "client_output_bytes", used: server.counters.outputBytes, limit: server.settings.totalOutputBytes,
                remedy: "stop the clients that do not read, or spread the clients over more nodes"),
            transfers.level,
        ]
    }
}
