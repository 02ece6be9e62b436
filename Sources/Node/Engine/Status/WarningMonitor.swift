import CRDT
import Gossip

/// The measurements of one core from which `WarningMonitor` derives warnings.
package struct Readings: Sendable {
    /// Nil for the node's own core.
    package var tenant: String?
    package var levels: [Level] = []
    /// By the name of the limit: how many writes have found their owner near its share, or were refused at it.
    package var nearShare: [String: Int] = [:], atShare: [String: Int] = [:]
    /// The warnings that need no hysteresis, such as those about this core's place in the cluster.
    package var conditions: [HealthWarning] = []
    package var disk: (freeBytes: Int, capacity: Int)?
    /// The time until the TLS certificate expires; negative afterwards.
    package var certificateLeftMs: Int?

    package init() {}
}

/// Turns periodic measurements of a node and its tenants into warnings, and into log lines when one begins or ends.
///
/// A warning about an amount ends only well below the threshold at which it began. Some amounts, such as connections,
/// still swing across both, so the log reports each warning at most once a minute.
package struct WarningMonitor: Sendable {
    package typealias Line = (level: LogLevel, text: String)
    private typealias Identity = HealthWarning.Identity

    private static let logPauseMs: UInt64 = 60_000
    /// A node passes through these warnings when it starts, or follows its machine. The log omits brief ones.
    private static let passing: [HealthWarning.Code] = [.notVoter, .noMajority, .addressLost, .systemTime]
    private static let passingMs: UInt64 = 5_000
    /// How long a warning about a share lasts after the latest write that has caused it.
    private static let shareMs: UInt64 = 60_000
    /// Less than the 30 days before the end at which the node and ACME clients renew a certificate.
    private static let certificateMs = 14 * dayMs, dayMs = 86_400_000
    private static let ampleDiskBytes = 10 << 30

    package private(set) var warnings: [HealthWarning] = []
    /// When each current warning began.
    private var since: [Identity: Instant] = [:]
    /// The warnings whose beginning is in the log, but not their end.
    private var logged: [Identity] = []
    /// The beginnings that were logged within `logPauseMs`.
    private var loggedAt: [Identity: Instant] = [:]
    private var shareCounts: [Identity: (count: Int, changedAt: Instant)] = [:]

    package init() {}

    /// Replaces the warnings, and returns the lines to log.
    package mutating func update(node: Readings, tenants: [Readings] = [], now: Instant) -> [Line] {
        let earlierCounts = exchange(&shareCounts, with: [:])
        warnings = node.conditions + [disk(node), Self.certificate(node)].compactMap { $0 }
        for core in [node] + tenants {
            // A partition or a change of the machine affects all tenants alike, and the node's own warning covers them.
            warnings += core.conditions.filter { own in !node.conditions.contains { $0.code == own.code } }
            for level in core.levels {
                let ofShare = share(of: level, core, earlierCounts, now: now)
                warnings += [limit(level, of: core.tenant), ofShare].compactMap { $0 }
            }
        }
        since = Dictionary(warnings.map { ($0.id, since[$0.id] ?? now) }) { $1 }
        return logChanges(now: now)
    }

    private func limit(_ level: Level, of tenant: String?) -> HealthWarning? {
        func isActive(_ code: HealthWarning.Code) -> Bool {
            since[Identity(code: code, limit: level.name, tenant: tenant)] != nil
        }
        func warning(_ code: HealthWarning.Code, _ place: String) -> HealthWarning {
            let message = "\(level.name) is \(place) its limit, with \(level.used) of \(level.limit); \(level.remedy)"
            return HealthWarning(code, limit: level.name, tenant: tenant, message)
        }
        guard level.used > 0 else { return nil }
        let (wasFull, margin) = (isActive(.atLimit), level.limit / 20)
        if level.used >= Quota(level.limit).unreserved - (wasFull ? margin : 0) { return warning(.atLimit, "at") }
        let threshold = Quota.warningThreshold(of: level.limit) - (wasFull || isActive(.nearLimit) ? margin : 0)
        return level.used >= threshold ? warning(.nearLimit, "near") : nil
    }

    private mutating func share(
        of level: Level, _ core: Readings, _ earlier: [Identity: (count: Int, changedAt: Instant)], now: Instant
    ) -> HealthWarning? {
        var found: HealthWarning?
        for (code, counts) in [(HealthWarning.Code.nearShare, core.nearShare), (.atShare, core.atShare)] {
            guard let count = counts[level.name] else { continue }
            let id = Identity(code: code, limit: level.name, tenant: core.tenant)
            let changedAt = earlier[id].flatMap { $0.count == count ? $0.changedAt : nil } ?? now
            shareCounts[id] = (count, changedAt)
            guard now.milliseconds(since: changedAt) < Self.shareMs else { continue }
            let state = code == .atShare ? "was refused at" : "has almost filled"
            found = HealthWarning(
                code, limit: level.name, tenant: core.tenant,
                "a caller \(state) its share of the limit \(level.name); find it with `hypha usage`, then \(level.remedy)"
            )
        }
        return found
    }

    private func disk(_ node: Readings) -> HealthWarning? {
        guard let (free, capacity) = node.disk else { return nil }
        let low = min(capacity / 10, Self.ampleDiskBytes)
        guard free < low + (since[Identity(code: .diskLow)] == nil ? 0 : low / 4) else { return nil }
        return HealthWarning(
            .diskLow, "the disk of --data has only \(free >> 20) MiB left; free some space, or delete data")
    }

    private static func certificate(_ node: Readings) -> HealthWarning? {
        guard let leftMs = node.certificateLeftMs, leftMs < certificateMs else { return nil }
        let end =
            leftMs <= 0
            ? "has expired" : leftMs < dayMs ? "expires within a day" : "expires within \(leftMs / dayMs + 1) days"
        return HealthWarning(
            .certificateExpiring, "the TLS certificate \(end); replace the files of --tls-cert and --tls-key")
    }

    private mutating func logChanges(now: Instant) -> [Line] {
        func prefix(_ id: Identity) -> String { id.tenant.map { "tenant \($0): " } ?? "" }
        var lines: [Line] = logged.filter { since[$0] == nil }.map { id in
            (.info, "\(prefix(id))\(id.code.rawValue) has ended" + (id.limit.map { " for \($0)" } ?? ""))
        }
        logged = logged.filter { since[$0] != nil }
        loggedAt = loggedAt.filter { now.milliseconds(since: $0.value) < Self.logPauseMs }
        for warning in warnings where loggedAt[warning.id] == nil && !logged.contains(warning.id) {
            let delayMs = Self.passing.contains(warning.code) ? Self.passingMs : 0
            guard now.milliseconds(since: since[warning.id] ?? now) >= delayMs else { continue }
            logged.append(warning.id)
            loggedAt[warning.id] = now
            lines.append((.warning, "\(prefix(warning.id))\(warning.code.rawValue): \(warning.message)"))
        }
        return lines
    }
}
