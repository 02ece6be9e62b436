import Engine
import Gossip

/// A feature of the node: routes, and state derived from the replicated log.
///
/// A service builds indexes from the changes that the engine has applied, and serves requests from them. It changes
/// replicated state only by writing through its `Transaction`, so the same log gives the same responses at every node.
/// All requirements except `init` have defaults. docs/internals/services.md shows how to build a service.
///
/// Declare each service as `~Copyable`. A copy would share the service's indexes, so that the next change to one of them
/// would copy it as a whole.
///
/// The rest of this module is the toolkit for services: routes and responses (`Routes`), background work
/// (`Reconciling`), exclusive grants (`Leases`), replicated data structures (`Replicated`), protocol adapters
/// (`Exchanges`) and the generated API reference (`Reference`).
package protocol Service: ~Copyable, Sendable {
    init()

    static var routes: [Route<Self>] { get }

    /// The service's WebSocket commands.
    static var commands: [Command<Self>] { get }

    /// The routes of an adapter that only makes requests to other routes.
    static var exchanges: [ExchangeRoute] { get }

    /// The service's background work on documents.
    static var reconcilers: [Reconciler<Self>] { get }

    /// The rest of its background work. It runs in this order, after the reconcilers.
    static var background: [BackgroundWork<Self>] { get }

    /// The rules for the service's documents and topics that the engine enforces.
    static var declarations: Declarations { get }

    /// How each of its kinds of documents is exported and imported.
    static var exports: [ExportRule] { get }

    /// Configures other services that this one uses. Called once, before the first input.
    static func configure(_ services: ServiceDirectory)

    /// The changes and occurrences that `apply` and `notice` get, and that wake the service's background work.
    static var interests: Interests { get }

    /// The kinds of events for which the core calls `apply`. `apply` must not add to them.
    var followedEvents: EventKinds { get }

    /// Whether `apply` gets the documents of all kinds, and the background work runs whenever that of any service does.
    /// This slows down every write, so use it only while the service waits for the log itself.
    var followsEverything: Bool { get }

    /// Updates the service's indexes. The same change may arrive twice, so re-read the document instead of
    /// accumulating.
    mutating func apply(_ change: Change, _ tx: borrowing Transaction)

    /// Sends a followed event of a private kind to the clients that may see it. Called in log order, after `apply`.
    mutating func deliver(_ event: AppliedEvent, _ tx: inout Transaction)

    /// Handles a notification that a client or peer has come or gone, or that a peer has sent a frame.
    mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction)

    /// Traps if the derived state is inconsistent. The simulator calls it after every input that the services have seen,
    /// so a costly check takes only a few items at a time.
    func checkInvariants(_ tx: borrowing Transaction)

    /// Whether a decision that is not in the log yet concerns a key that this node no longer coordinates. The key's next
    /// coordinator waits for it. Called after every input while a peer waits.
    mutating func delaysHandover(_ tx: borrowing Transaction) -> Bool

    /// The levels of the limits that the service counts itself.
    func levels(_ settings: NodeSettings) -> [Level]

    func measure(into out: inout MetricsWriter)

    /// Writes the metrics that name agents: at most `MetricsWriter.maximumAgents` in each family, and only those that
    /// the caller may read.
    mutating func measureAgents(into out: inout MetricsWriter, _ tx: borrowing Transaction)
}

package typealias ServiceType = any (Service & ~Copyable).Type

/// Lends a stored property of a service to a closure, as in `{ $1(&$0.documents) }`. It takes the place of a key path,
/// which cannot start at a type that is not copyable.
package typealias ServiceProperty<Owner: ~Copyable, Value> = @Sendable (inout Owner, (inout Value) -> Void) -> Void

extension Service where Self: ~Copyable {
    package static var routes: [Route<Self>] { [] }
    package static var commands: [Command<Self>] { [] }
    package static var exchanges: [ExchangeRoute] { [] }
    package static var reconcilers: [Reconciler<Self>] { [] }
    package static var background: [BackgroundWork<Self>] { [] }
    package static var declarations: Declarations { Declarations() }
    package static var exports: [ExportRule] { [] }
    package static func configure(_ services: ServiceDirectory) {}
    package static var interests: Interests { Interests() }
    package var followedEvents: EventKinds { [] }
    package var followsEverything: Bool { false }
    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {}
    package mutating func deliver(_ event: AppliedEvent, _ tx: inout Transaction) {}
    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {}
    package func checkInvariants(_ tx: borrowing Transaction) {}
    package mutating func delaysHandover(_ tx: borrowing Transaction) -> Bool { false }
    package func levels(_ settings: NodeSettings) -> [Level] { [] }
    package func measure(into out: inout MetricsWriter) {}
    package mutating func measureAgents(into out: inout MetricsWriter, _ tx: borrowing Transaction) {}
}
