import Access
import CRDT
import Deciding

/// Finds executions for lists, and counts them.
struct ExecutionIndex: Sendable {
    struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status: Execution.Status
        let workflow: String
        let version: String
        let bytes: Int
        /// The account of its author; nil for an operator.
        let account: String?

        init(_ execution: Execution) {
            (created, status) = (execution.created, execution.status)
            (workflow, version) = (execution.terms.workflow, execution.terms.version)
            (bytes, account) = (execution.byteCount, execution.terms.author.account)
        }
    }

    private(set) var all = DocumentsByAge<Entry>()
    private var byVersion: [String: Int] = [:]
    /// What all take, and what those take that are under way.
    private(set) var bytes = 0
    private(set) var runningBytes = 0
    /// The executions under way of each account.
    private(set) var running: [String: (count: Int, bytes: Int)] = [:]

    var runningCount: Int { all.count(of: .running) + all.count(of: .paused) }
    /// The versions of workflows that executions under way began with.
    var versions: Set<String> { Set(byVersion.keys) }

    /// Those that have ended, the oldest first, until they take so many bytes.
    func oldestEnded(_ bytes: Int) -> [[UInt8]] {
        var left = bytes
        return all.oldest(where: { $0.status.isFinal }) {
            left -= $0.bytes
            return left <= 0
        }
    }

    /// Notes what has become of an execution; nil if it is gone.
    mutating func note(_ key: [UInt8], _ entry: Entry?) {
        let before = all.note(key, entry)
        bytes += (entry?.bytes ?? 0) - (before?.bytes ?? 0)
        if let before, !before.status.isFinal {
            count(before, sign: -1)
            byVersion[before.version, default: 0] -= 1
            if byVersion[before.version] == 0 { byVersion[before.version] = nil }
        }
        if let entry, !entry.status.isFinal {
            count(entry, sign: 1)
            byVersion[entry.version, default: 0] += 1
        }
    }

    private mutating func count(_ entry: Entry, sign: Int) {
        runningBytes += sign * entry.bytes
        guard let account = entry.account else { return }
        let (count, bytes) = running[account] ?? (0, 0)
        running[account] = count + sign == 0 ? nil : (count + sign, bytes + sign * entry.bytes)
    }
}
