import Gossip
import JSON

/// The unverified credential that a client presents with an input. It carries no rights: the service `Access` verifies
/// it and turns it into a `Caller`.
package struct Credential: Hashable, Sendable {
    /// The agent that the client wants to act as, from `Hypha-Agent` or `?agent=`.
    package var agent: Name? { didSet { verified = nil } }
    package var identity: Identity
    /// The result of an earlier verification of this credential, which spares `Access` the next one while it is current.
    package var verified: VerifiedCaller?
    /// Whether an adapter makes the request on behalf of a stream that was already admitted. The credential's audience
    /// was checked then, and does not limit the adapter to its own routes.
    package var isForStream = false

    /// A client on the node's own machine that names no agent and has no credential.
    package static var local: Credential { Credential(nil, .loopback) }

    package init(_ agent: Name?, _ identity: Identity) { (self.agent, self.identity) = (agent, identity) }

    /// The stated identity, whose form and signature the server has checked. The core never sees a secret.
    package indirect enum Identity: Hashable, Sendable {
        /// No credential, from the node's own machine. `--anonymous` sets the role.
        case loopback
        /// No credential, from another machine, through a proxy or over TLS. `--network-anonymous` sets the role.
        case network
        /// The operator's token, derived from this key of the cluster. It is valid until the key is dropped.
        case key(ClusterKey.ID)
        /// A token that the cluster has issued: its id, and the digest of its secret.
        case token(String, digest: [UInt8])
        /// A JSON Web Token or a client certificate.
        case statement(Statement)
        /// Wraps an identity that is addressed to the named tenant. `issuedMs` is the issue time of a JSON Web Token or
        /// ticket (see `TenantIdentity.notBeforeMs`), or `.max` for one that cannot belong to an earlier tenant.
        case tenant(String, Identity, issuedMs: UInt64)

        /// An identity that a trusted third party has signed.
        package struct Statement: Hashable, Sendable {
            package let subject: String
            package let roles: [String]
            /// The expiry, in milliseconds since the Unix epoch.
            package let untilMs: UInt64
            /// Fingerprints of the keys that it was verified against. It is valid while the node trusts all of them.
            package let signers: [String]

            package init(subject: String, roles: [String], untilMs: UInt64, signers: [String]) {
                (self.subject, self.roles, self.untilMs, self.signers) = (subject, roles, untilMs, signers)
            }
        }

        /// Whether the client presented no credential.
        package var isAnonymous: Bool {
            switch self {
            case .loopback, .network: true
            case .key, .token, .statement, .tenant: false
            }
        }
    }
}

/// The caller for a credential, as a connection keeps it between requests.
///
/// It is current until the caller's rights expire or the `Access` service that made it begins a new generation, which it
/// does when any token, role, key or signer changes. Generations are compared by identity, so the core of one tenant never
/// accepts the result of another.
package final class VerifiedCaller: Hashable, Sendable {
    package final class Generation: Sendable {
        package init() {}
    }

    package let caller: Caller
    private let generation: Generation

    package init(_ caller: Caller, in generation: Generation) { (self.caller, self.generation) = (caller, generation) }

    /// `nowMs` is in milliseconds since the Unix epoch.
    @inline(__always) package func isCurrent(in current: Generation, nowMs: @autoclosure () -> UInt64) -> Bool {
        generation === current && (caller.rights.untilMs == .max || caller.rights.untilMs > nowMs())
    }

    package static func == (a: VerifiedCaller, b: VerifiedCaller) -> Bool { a === b }
    package func hash(into hasher: inout Hasher) { hasher.combine(ObjectIdentifier(self)) }
}

/// A source of keys whose signatures identify clients.
package enum SignerSource: Hashable, Sendable {
    /// The key set of `--jwks`.
    case webTokens
    /// The cluster's certificate authorities, and those of `--client-ca`.
    case certificates
}
