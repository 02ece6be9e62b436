import JSON

/// A condition that needs an operator, although the node still serves. Unlike a `HealthProblem`, it does not change the
/// status of `/health`: most limits are reached at all nodes at once, and a load balancer would then drop all of them.
package struct HealthWarning: Equatable, JSONView {
    package enum Code: String, CaseIterable, Sendable {
        case nearLimit = "near_limit", atLimit = "at_limit"
        case nearShare = "near_share", atShare = "at_share"
        case diskLow = "disk_low", historyShortened = "history_shortened"
        case addressLost = "address_lost", peerUnreachable = "peer_unreachable"
        case systemTime = "system_time"
        case notVoter = "not_voter", noMajority = "no_majority"
        case certificateExpiring = "certificate_expiring"

        /// A description without names and figures.
        fileprivate var summary: String {
            switch self {
            case .nearLimit: "this node is near a limit"
            case .atLimit: "this node is at a limit"
            case .nearShare: "a caller has almost filled its share of a limit"
            case .atShare: "a caller has filled its share of a limit"
            case .diskLow: "the disk of this node is almost full"
            case .historyShortened: "this node drops old events for lack of disk space"
            case .addressLost: "this node's machine has lost an address that the node uses"
            case .peerUnreachable: "a peer does not respond at its advertised address"
            case .systemTime: "the system time of this node's machine differs from the cluster's time"
            case .notVoter: "this node is not a voter"
            case .noMajority: "this node reaches no majority"
            case .certificateExpiring: "the TLS certificate of this node expires soon, or has expired"
            }
        }
    }

    /// The part of a warning that stays the same while its figures change.
    struct Identity: Hashable, Sendable {
        let code: Code
        var limit: String?, tenant: String?
    }

    var id: Identity
    package let message: String

    package var code: Code { id.code }

    package init(_ code: Code, limit: String? = nil, tenant: String? = nil, _ message: String) {
        (id, self.message) = (Identity(code: code, limit: limit, tenant: tenant), message)
    }

    package static let schemaName: String? = "HealthWarning"
    package static let fields: [JSONField<Self>] = [
        .computed("code", \.id.code, .choice),
        .computed("limit", \.id.limit, .optional(.text), "The name of the limit, as in the metrics.").omittingNull,
        .computed("tenant", \.id.tenant, .optional(.text), "Absent for a warning about the whole node.").omittingNull,
        .computed("message", \.message, .text, "The condition and the next step."),
    ]
}

extension [HealthWarning] {
    /// The warnings that a caller of a tenant, or of the cluster itself, may see.
    ///
    /// Details need the grant `read cluster status` in the warning's tenant, or the cluster's operator. Other callers get
    /// only the codes of the node's and their own tenant's warnings, so they cannot tell which limit is easiest to exhaust.
    package func visible(to caller: Caller, in tenant: String?) -> [HealthWarning] {
        if caller.isOperator, caller.isAuthenticated, tenant == nil { return self }
        let mayRead = caller.may(.read, .cluster, Name("status"))
        let hidden = filter { $0.id.tenant == tenant ? !mayRead : $0.id.tenant == nil }.map(\.code)
        return filter { mayRead && $0.id.tenant == tenant }
            + HealthWarning.Code.allCases.filter { hidden.contains($0) }.map {
                HealthWarning($0, "\($0.summary); for details, read the log, or log in as the operator and ask again")
            }
    }

    /// The cluster's own metrics include the warnings of all tenants, so a single alert covers them.
    package func writeMetrics(in tenant: String?, into out: inout MetricsWriter) {
        let counted = filter { tenant == nil || $0.id.tenant == nil || $0.id.tenant == tenant }
        out.family("warnings", .gauge, "Current warnings, which /health describes.")
        for code in HealthWarning.Code.allCases {
            out.sample(["code": code.rawValue], counted.count { $0.code == code })
        }
    }
}
