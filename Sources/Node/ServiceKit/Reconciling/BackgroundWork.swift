import Engine
import Gossip

/// A part of a service's work that no request drives.
///
/// The core runs it after the changes and occurrences that the service follows (`Interests`), and at its `wake` time. If a
/// handler or another service has changed the service, the work also runs in the next round, whatever causes that.
///
/// It runs only in a `NodeMode` that allows its kind. In other modes the wake time is ignored, and the work runs as soon
/// as the mode allows it again. So a service never tests the mode for background work.
package struct BackgroundWork<Owner: Sendable & ~Copyable>: Sendable {
    /// When the work is due without any change; nil for never. It may depend only on the service's own state.
    package typealias Wake = @Sendable (inout Owner) -> Instant?
    package typealias Work = @Sendable (inout Owner, inout Transaction) -> Void

    package let level: BackgroundLevel
    package let wake: Wake?
    package let run: Work

    /// Updates state that is derived from the log. It can only read.
    package static func index(
        wake: Wake? = nil, _ work: @escaping @Sendable (inout Owner, borrowing Transaction) -> Void
    ) -> Self { Self(level: .read, wake: wake) { work(&$0, $1) } }

    /// Serves the clients and peers that are connected, and manages this node's memory. If it writes for a client, it
    /// must call `ClusterState.checkWritable`, as the core does for a request.
    package static func serve(wake: Wake? = nil, _ work: @escaping Work) -> Self {
        Self(level: .read, wake: wake, run: work)
    }

    /// Writes local facts to the log, such as a delivery or a refused login.
    package static func record(wake: Wake? = nil, _ work: @escaping Work) -> Self {
        Self(level: .write, wake: wake, run: work)
    }

    /// Changes the cluster's state without a request: assigns work, ends overdue leases, or deletes.
    package static func decide(wake: Wake? = nil, _ work: @escaping Work) -> Self {
        Self(level: .decide, wake: wake, run: work)
    }
}
