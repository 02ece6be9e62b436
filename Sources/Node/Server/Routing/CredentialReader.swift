import Access
import CLISupport
import CRDT
import Commands
import Engine
import Gossip
import JSON
import ServiceKit
import Transport

/// Extracts and checks the credentials of requests. Secrets never reach the core: it gets the id of a key, the digest
/// of a token, or the verified claims of a JSON Web Token.
struct CredentialReader {
    /// The operator's tokens: one for each cluster key, and none for a cluster without keys.
    var operatorTokens: [(key: ClusterKey.ID, token: String)] = [] { didSet { known.removeAll() } }
    /// Issues and verifies tickets.
    var tickets = Tickets()
    /// Verifies tokens from external issuers that the operator trusts.
    var webTokens = WebTokens() { didSet { known.removeAll() } }
    /// The error from reloading the external key set, kept until it is logged.
    var problem: String?
    /// A cache of credentials by header value. Most clients send the same header with every request.
    private var known = Cache<[UInt8], Credential.Identity>(maximumCount: 1_024)

    /// The first credential in a request; nil if there is none. An invalid one is refused, never ignored.
    ///
    /// `isStream` means that the request opens a stream, for which a web page cannot send headers.
    mutating func read(
        _ head: HTTPRequestHead, _ bytes: RawSpan, query key: String? = nil, isStream: Bool = false
    ) throws(Refusal) -> Credential.Identity? {
        try selectingTenant(of: find(head, bytes, query: key, isStream: isStream), head, bytes)
    }

    /// Applies the header `Hypha-Tenant` to a request's credential.
    func selectingTenant(of found: Credential.Identity?, _ head: HTTPRequestHead, _ bytes: RawSpan) throws(Refusal)
        -> Credential.Identity?
    {
        guard let header = head.header("hypha-tenant", in: bytes) else { return found }
        let tenant = bytes.text(header)
        switch found {
        case .key(let id) where Access.isTenantName(tenant): return .tenant(tenant, .key(id), issuedMs: .max)
        case .tenant(tenant, _, _): return found
        default:
            throw Refusal(
                found == nil ? .unauthenticated : .forbidden,
                "Hypha-Tenant: only the cluster's operator may select a tenant (`hypha key show --token` prints the "
                    + "token); a tenant's own tokens already identify the tenant")
        }
    }

    private mutating func find(
        _ head: HTTPRequestHead, _ bytes: RawSpan, query key: String?, isStream: Bool
    ) throws(Refusal) -> Credential.Identity? {
        if let header = head.header("authorization", in: bytes) {
            let text = bytes.extracting(header).array
            if let other = head.header("x-api-key", in: bytes),
                !text.dropFirst("Bearer ".utf8.count).elementsEqual(bytes.extracting(other).array)
            {
                throw Self.refusal("Authorization and X-API-Key have different tokens; send only one of them")
            }
            if let found = known[text], isStillValid(found) { return found }
            let words = String(decoding: text, as: UTF8.self).split(separator: " ")
            guard words.count == 2, words[0].lowercased() == "bearer" else {
                throw Self.refusal("Authorization: expected Bearer and a token")
            }
            return try note(text, String(words[1]))
        }
        // Soorma's SDK sends an administrator's key in its own header, and a placeholder value if none is configured.
        let admin = head.header("x-identity-admin-key", in: bytes).flatMap { range in
            bytes.equals(range, "dev-identity-admin") ? nil : range
        }
        if let header = head.header("x-api-key", in: bytes) ?? admin {
            let text = bytes.extracting(header).array
            if let found = known[text], isStillValid(found) { return found }
            return try note(text, String(decoding: text, as: UTF8.self))
        }
        if let key { return try check(key) }
        guard isStream, let ticket = head.parameter("ticket", bytes) else { return nil }
        guard let found = tickets.open(ticket, for: bytes.text(head.path.range)) else {
            throw Self.refusal("the ticket is invalid, for another path, or older than 30 s; get a new one")
        }
        return found
    }

    /// Whether a cached credential can become invalid. A JSON Web Token does when its signing key is no longer trusted.
    private func mayChange(_ identity: Credential.Identity?) -> Bool {
        switch identity {
        case .statement, .tenant(_, .statement, _): true
        default: false
        }
    }

    func isStillValid(_ identity: Credential.Identity) -> Bool { !mayChange(identity) || !webTokens.hasChanged }

    private mutating func note(_ header: [UInt8], _ token: String) throws(Refusal) -> Credential.Identity {
        let found = try check(token)
        known[header] = found
        return found
    }

    /// Reads the key set again if its file has changed. If the new file is invalid, the old keys stay in use.
    mutating func refreshWebTokens() {
        guard webTokens.hasChanged else { return }
        do throws(Problem) { try webTokens.read() } catch {
            problem = "the keys for JSON Web Tokens were not reloaded: \(error)"
        }
    }

    /// Converts a token of any kind into a credential. Throws if it is malformed or fails a check that the server can
    /// make.
    mutating func check(_ token: String) throws(Refusal) -> Credential.Identity {
        let token = NewToken.unwrap(token) ?? token
        if webTokens.areUsed, !token.hasPrefix("hy"), token.contains(".") {
            refreshWebTokens()
            do throws(Problem) { return try webTokens.check(token) } catch {
                throw Self.refusal("the token is refused: \(error)")
            }
        }
        if token.hasPrefix(OperatorToken.prefix) {
            if let found = operatorTokens.first(where: { $0.token.utf8.equalsInConstantTime(token.utf8) }) {
                return .key(found.key)
            }
            throw Self.refusal(
                "this is not the operator token of this cluster; `hypha key show --token` prints the current one")
        }
        guard let issued = IssuedToken(token) else {
            throw Self.refusal(
                "the credential is not a token of this cluster; `hypha token create` creates one")
        }
        let name = issued.name.split(separator: ".", omittingEmptySubsequences: false)
        let verified = Credential.Identity.token(
            String(name.last ?? ""), digest: try Self.digest(issued.secret))
        return name.count == 2 ? .tenant(String(name[0]), verified, issuedMs: .max) : verified
    }

    private static func digest(_ secret: String) throws(Refusal) -> [UInt8] {
        do throws(OpenSSL.LoadError) {
            return try OpenSSL.shared.get().mac(Array("hypha token 1".utf8), Array(secret.utf8))
        } catch {
            throw Refusal(.unavailable, error.description)
        }
    }

    private static func refusal(_ message: String) -> Refusal { Refusal(.unauthenticated, message) }

    /// Generates a token. It includes the fingerprint of the cluster's certificate authority, if there is one.
    static func draw(_ fingerprint: String?, tenant: String) throws(Refusal) -> NewToken {
        let id = SystemCipher.randomBytes(6).hex
        let secret = Base64URL.encode(SystemCipher.randomBytes(32))
        let issued = IssuedToken(name: tenant.isEmpty ? id : "\(tenant).\(id)", secret: secret)
        var token = NewToken(
            id: id, text: issued.text + (fingerprint.map { ".\($0)" } ?? ""), digest: try digest(secret))
        let key: IssuedToken
        do throws(OpenSSL.LoadError) { key = try issued.modelKey() } catch {
            throw Refusal(.unavailable, error.description)
        }
        token.modelKey = (key.text, try digest(key.secret))
        return token
    }
}

extension HTTPRequestHead {
    /// Appends the headers that determine a request's identity on its connection: those that `CredentialReader` reads,
    /// and those that show a proxy (`forwardedHost`).
    @inline(__always) func appendCredentialHeaders(_ bytes: RawSpan, to out: inout [UInt8]) {
        @inline(__always) func append(_ name: StaticString, tag: UInt8) {
            guard let value = header(name, in: bytes) else { return }
            // The tag is a control character, which no value contains.
            out.append(tag)
            out.append(copying: bytes.extracting(value))
        }
        append("authorization", tag: 0)
        append("x-api-key", tag: 1)
        append("x-identity-admin-key", tag: 2)
        append("hypha-tenant", tag: 3)
        append("forwarded", tag: 4)
        append("x-forwarded-for", tag: 5)
        append("x-real-ip", tag: 6)
    }
}
