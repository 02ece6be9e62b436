/// The properties of a route that the node needs before it runs the handler.
package struct RequestTraits: Sendable {
    package enum Kind: Sendable {
        /// Shows replicated state.
        case read
        /// Adds to this node's log.
        case write
        /// Concerns the node itself, regardless of its replication progress.
        case status
        /// Opens an event stream, which reports its own position.
        case stream
    }

    package var kind: Kind
    /// The response is a list, so `Hypha-Reachable` reports how much of the cluster it can cover.
    package var isList: Bool
    /// The response would be wrong while this node is catching up with its peers.
    package var needsState: Bool
    /// The request ends something, so it may write even when the documents have reached their memory limit.
    package var frees: Bool
    /// The request is refused before its handler runs if the node cannot write.
    package var needsWritable: Bool

    package init(
        _ kind: Kind, isList: Bool = false, needsState: Bool = true, frees: Bool = false, needsWritable: Bool? = nil
    ) {
        (self.kind, self.isList, self.needsState, self.frees) = (kind, isList, needsState, frees)
        self.needsWritable = needsWritable ?? (kind == .write)
    }

    /// The same as `kind == .write`, which costs more instructions outside this module.
    package var isWrite: Bool { kind == .write }

    package static let read = RequestTraits(.read)
    package static let list = RequestTraits(.read, isList: true)
    package static let write = RequestTraits(.write)
    /// A write that ends something.
    package static let end = RequestTraits(.write, frees: true)
    package static let status = RequestTraits(.status, needsState: false)
    package static let stream = RequestTraits(.stream)
}
