/// The properties of a route that the node needs before it runs the handler.
package struct RequestTraits: Sendable {
    package enum Kind: Sendable {
        /// Reads replicated state.
        case read
        /// Adds to this node's log.
        case write
        /// Concerns the node itself, regardless of its replication progress.
        case status
        /// Opens an event stream, which reports its own position.
        case stream
    }

    package var kind: Kind
    /// Whether the response is a list, and therefore carries `Hypha-Reachable`.
    package var isList: Bool
    /// The response would be wrong while this node is catching up with its peers.
    package var needsState: Bool
    /// Whether the request deletes or completes something. It may then write even if the documents have reached their
    /// memory limit.
    package var frees: Bool
    /// The request is refused before its handler runs if the node cannot write.
    package var needsWritable: Bool
    /// Whether the response hands over what the write has removed. By default it waits for no copy, because a timeout
    /// would lose those items, and a lost write only returns them.
    package private(set) var isTake = false

    package init(
        _ kind: Kind, isList: Bool = false, needsState: Bool = true, frees: Bool = false, needsWritable: Bool? = nil
    ) {
        (self.kind, self.isList, self.needsState, self.frees) = (kind, isList, needsState, frees)
        self.needsWritable = needsWritable ?? (kind == .write)
    }

    /// Whether `kind` is `.write`. Other modules use this because comparing the enum there takes more instructions.
    package var isWrite: Bool { kind == .write }

    /// The level that applies if the client has requested this one. It has no meaning for a read.
    package func level(for requested: AckLevel) -> AckLevel {
        guard isWrite else { return .local }
        return isTake && requested == .standard ? .local : requested
    }

    package static let read = RequestTraits(.read)
    package static let list = RequestTraits(.read, isList: true)
    package static let write = RequestTraits(.write)
    /// A write that deletes or completes something; see `frees`.
    package static let end = RequestTraits(.write, frees: true)
    package static let take: RequestTraits = {
        var traits = end
        traits.isTake = true
        return traits
    }()
    package static let status = RequestTraits(.status, needsState: false)
    package static let stream = RequestTraits(.stream)
}
