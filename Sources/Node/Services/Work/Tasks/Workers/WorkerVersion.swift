import Engine
import JSON
import ServiceKit

/// The version of the code that a worker runs, and since when.
///
/// Versions have no order of their own. The one whose worker has started last is the newest, so a rollback is newer than
/// the version that it replaces. A reconnection changes nothing, because the worker reports its uptime.
struct WorkerVersion: Equatable, Sendable {
    /// The fields of a request for work.
    struct Announcement: JSONRecord {
        private(set) var name: String?
        private var uptimeMs: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .ifSet("version", \.name, .text(bytes: 1...64), "The version of the worker's code."),
            .field(
                "uptime_ms", \.uptimeMs, .count,
                "The time since the worker started. The version that started last is preferred."),
        ]

        func version(at nowMs: UInt64) -> WorkerVersion? {
            name.map { WorkerVersion(name: $0, startedMs: nowMs - min(uptimeMs, nowMs)) }
        }
    }

    fileprivate static let groupPrefix = "\u{27e8}version\u{27e9}"

    let name: String
    /// In milliseconds since the Unix epoch, by the clock of the worker's node.
    let startedMs: UInt64

    /// The presence group that the worker's session joins besides `Workers.group`. This is how peers learn the version.
    var group: String { "\(Self.groupPrefix)\(startedMs)/\(name)" }
}

extension WorkerVersion {
    init?(group: String) {
        guard
            let words = group.dropping(prefix: Self.groupPrefix)?.utf8.split(
                separator: UInt8(ascii: "/"), maxSplits: 1),
            words.count == 2, let startedMs = UInt64(String(decoding: words[0], as: UTF8.self))
        else { return nil }
        self.init(name: String(decoding: words[1], as: UTF8.self), startedMs: startedMs)
    }
}

extension Presence.Session {
    var version: WorkerVersion? { groups.keys.compactMap(WorkerVersion.init(group:)).first }
}
