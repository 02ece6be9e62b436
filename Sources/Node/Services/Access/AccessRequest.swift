import Engine
import JSON
import Kit

/// What a client can ask about tokens, roles and itself.
package enum AccessRequest: ServiceRequest {
    /// `GET /api/access/me`.
    case me
    /// `GET /api/access/check`: whether the caller, or somebody else, may do something.
    case check(grant: String, subject: String?)
    /// `GET /api/access/tokens`.
    case tokens
    /// `POST /api/access/tokens`; the body is `{subject, roles, grants, until}`. The shell adds the token's secret.
    indirect case createToken(NewToken?)
    /// `DELETE /api/access/tokens/{id}`: from now on nobody accepts it.
    case revokeToken(String)
    /// `GET /api/access/roles`.
    case roles
    /// `PUT /api/access/roles/{name}`; the body is `{grants, limits}`.
    case setRole(String)
    /// `DELETE /api/access/roles/{name}`.
    case removeRole(String)
    /// `GET /api/access/tenants`.
    case tenants
    /// `PUT /api/access/tenants/{name}`: from now on each node has a core for its data.
    case createTenant(String)
    /// `DELETE /api/access/tenants/{name}`.
    case removeTenant(String)

    package var traits: RequestTraits {
        switch self {
        case .me, .check: .read
        case .tokens, .roles, .tenants: .list
        case .createToken, .setRole, .createTenant: .write
        // Who has lost a token cannot wait until there is room.
        case .revokeToken, .removeRole, .removeTenant: .end
        }
    }

    package var needs: [Need] {
        switch self {
        case .me, .check(_, nil): []
        case .check, .tokens, .createToken, .revokeToken, .roles, .setRole, .removeRole, .tenants, .createTenant,
            .removeTenant:
            [.manage("access")]
        }
    }
}

/// A token that the shell has drawn. Its text is shown once, and nobody keeps it.
package struct NewToken: Sendable {
    package let id: String
    /// What the client sends: `hyt_ID_SECRET`.
    package let text: String
    /// The SHA-256 of the secret.
    package let digest: [UInt8]

    package init(id: String, text: String, digest: [UInt8]) { (self.id, self.text, self.digest) = (id, text, digest) }
}
