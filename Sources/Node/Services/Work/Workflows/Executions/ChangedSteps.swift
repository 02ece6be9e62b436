import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The steps whose state may have changed, until `Tasks` has checked them.
struct ChangedSteps: Sendable {
    var tasks: [Name] = []
    /// The executions in which any unfinished step may have changed.
    var executions: [Name] = []
}
