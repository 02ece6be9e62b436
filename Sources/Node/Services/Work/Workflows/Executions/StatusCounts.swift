import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Numbers of executions by status.
struct StatusCounts: Equatable, JSONView {
    /// The resolution at which `ExecutionIndex` counts executions by their start.
    static let periodMs: UInt64 = 15_000

    private var counts = SIMD8<Int32>.zero

    static let fields: [JSONField<Self>] = Execution.Status.allCases.map { status in
        .computed(status.rawValue, { $0[status] }, .count)
    }

    subscript(status: Execution.Status) -> Int {
        get { Int(counts[Self.lane(of: status)]) }
        set { counts[Self.lane(of: status)] = Int32(clamping: newValue) }
    }

    private static func lane(of status: Execution.Status) -> Int {
        switch status {
        case .running: 0
        case .paused: 1
        case .completed: 2
        case .failed: 3
        case .cancelled: 4
        }
    }

    static func += (a: inout Self, b: Self) { a.counts &+= b.counts }
}

/// The numbers of an agent's attempts that have succeeded and failed.
struct Outcomes: Equatable, JSONRecord {
    var completed = 0, failed = 0
    /// The total duration of those that have succeeded.
    var completedMs = 0

    static let fields: [JSONField<Self>] = [
        .field("done", \.completed, .count), .field("failed", \.failed, .count).omitting(json: "0"),
        .field("ms", \.completedMs, .count),
    ]
}
