/// A fault of one machine's disk. Faults that destroy data kill the node first, and it restarts with the remaining data
/// after `downMs`.
enum DiskFault: Equatable, Sendable {
    /// Every sync takes 50 to 500 ms.
    case slow(ms: UInt64)
    /// No sync completes.
    case stuck(ms: UInt64)
    /// Only `leftBytes` more bytes fit on the disk.
    case full(leftBytes: UInt64, ms: UInt64)
    /// The archive's jobs take up to 200 ms, and this percentage of its reads and writes fails.
    case flakyArchive(percent: UInt64, ms: UInt64)
    /// The next sync fails, which ends the node.
    case failure(downMs: UInt64)
    /// Random bits flip in the node's files.
    case rot(bits: UInt64, downMs: UInt64)
    /// A random file is deleted.
    case lostFile(downMs: UInt64)
    /// The disk is replaced with an empty one.
    case wipe(downMs: UInt64)
    /// The disk is copied now, and replaced with the copy after `afterMs`. With `isReported`, the node is started as a
    /// restored backup. Otherwise it cannot know of the rollback.
    case stale(afterMs: UInt64, downMs: UInt64, isReported: Bool)
}

extension DiskFault {
    /// The name and the arguments of the fault in a plan's text, without the machine.
    var words: (name: String, numbers: [UInt64]) {
        switch self {
        case .slow(let ms): ("slowdisk", [ms])
        case .stuck(let ms): ("stuckdisk", [ms])
        case .full(let leftBytes, let ms): ("fulldisk", [leftBytes, ms])
        case .flakyArchive(let percent, let ms): ("flakyarchive", [percent, ms])
        case .failure(let downMs): ("baddisk", [downMs])
        case .rot(let bits, let downMs): ("rot", [bits, downMs])
        case .lostFile(let downMs): ("lostfile", [downMs])
        case .wipe(let downMs): ("wipe", [downMs])
        case .stale(let afterMs, let downMs, false): ("stale", [afterMs, downMs])
        case .stale(let afterMs, let downMs, true): ("restore", [afterMs, downMs])
        }
    }

    /// The same fault with half the duration, for shrinking; nil if it lasts less than 200 ms.
    var shorter: DiskFault? {
        func half(_ ms: UInt64, _ make: (UInt64) -> DiskFault) -> DiskFault? { ms >= 200 ? make(ms / 2) : nil }
        switch self {
        case .slow(let ms): return half(ms) { .slow(ms: $0) }
        case .stuck(let ms): return half(ms) { .stuck(ms: $0) }
        case .full(let leftBytes, let ms): return half(ms) { .full(leftBytes: leftBytes, ms: $0) }
        case .flakyArchive(let percent, let ms): return half(ms) { .flakyArchive(percent: percent, ms: $0) }
        case .failure(let downMs): return half(downMs) { .failure(downMs: $0) }
        case .rot(let bits, let downMs): return half(downMs) { .rot(bits: bits, downMs: $0) }
        case .lostFile(let downMs): return half(downMs) { .lostFile(downMs: $0) }
        case .wipe(let downMs): return half(downMs) { .wipe(downMs: $0) }
        case .stale(let afterMs, let downMs, let isReported):
            return half(afterMs) { .stale(afterMs: $0, downMs: downMs, isReported: isReported) }
                ?? half(downMs) { .stale(afterMs: afterMs, downMs: $0, isReported: isReported) }
        }
    }

    /// The duration of the fault in the HTML report; 0 for an instantaneous fault.
    var lastsMs: UInt64 {
        switch self {
        case .slow(let ms), .stuck(let ms), .full(_, let ms), .flakyArchive(_, let ms): ms
        case .stale(let afterMs, _, _): afterMs
        case .failure, .rot, .lostFile, .wipe: 0
        }
    }

    /// A description of the fault for reports.
    func summary(_ node: Int) -> String {
        func seconds(_ ms: UInt64) -> String { "\(Double(ms) / 1_000) s" }
        switch self {
        case .slow(let ms): return "the disk of n\(node) is slow for \(seconds(ms))"
        case .stuck(let ms): return "the disk of n\(node) is stuck for \(seconds(ms))"
        case .full(let leftBytes, let ms):
            return "the disk of n\(node) has only \(leftBytes) free bytes for \(seconds(ms))"
        case .flakyArchive(let percent, let ms):
            return "the archive of n\(node) is slow, and \(percent) % of its reads and writes fail, for \(seconds(ms))"
        case .failure(let downMs):
            return "the disk of n\(node) fails once; the node starts again after \(seconds(downMs))"
        case .rot(let bits, let downMs):
            return "n\(node) is killed, \(bits) of its bits flip, and it starts again after \(seconds(downMs))"
        case .lostFile(let downMs):
            return "n\(node) is killed, loses one of its files, and starts again after \(seconds(downMs))"
        case .wipe(let downMs):
            return "n\(node) is killed, and starts again with an empty disk after \(seconds(downMs))"
        case .stale(let afterMs, let downMs, let isReported):
            return "the disk of n\(node) is copied, and \(seconds(afterMs)) later n\(node) is killed and, after "
                + "\(seconds(downMs)), \(isReported ? "restored from" : "set back to") the copy"
        }
    }
}
