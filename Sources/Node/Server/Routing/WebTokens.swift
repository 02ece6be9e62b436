import CRDT
import CLISupport
import Engine
import Glibc
import JSON
import Transport

/// Verifies JSON Web Tokens (RFC 7519) from issuers that the operator trusts. Following RFC 8725, the key determines
/// the algorithm, and no claim is trusted before the signature is verified.
struct WebTokens: Sendable {
    struct Settings: Equatable, Sendable {
        /// The path of a JSON Web Key Set (RFC 7517); empty if JSON Web Tokens are not accepted.
        var file = ""
        var issuer = ""
        var audience = ""
    }

    private struct Key: Sendable {
        let id: String?
        let key: SignatureKey
        /// A hash of the key and of the issuer and audience that its tokens must have.
        let fingerprint: String
    }

    private static let maximumBytes = 8 << 10
    /// How far the issuer's clock may be ahead, in milliseconds.
    private static let skewMs: UInt64 = 60_000

    private let settings: Settings
    private var keys: [Key] = []
    /// The fingerprints of the keys.
    private(set) var signers: Set<String> = []
    /// The inode, size and modification time of the file when it was read.
    private var version = ""

    /// Creates a verifier that accepts no tokens.
    init() { settings = Settings() }

    /// Reads the keys, and throws if they are invalid.
    init(_ settings: Settings) throws(Problem) {
        self.settings = settings
        if areUsed { try read() }
    }

    /// The issuer that tokens must name.
    var issuer: String { areUsed ? settings.issuer : "" }

    var areUsed: Bool { !settings.file.isEmpty }

    /// Whether the file has changed since it was read.
    var hasChanged: Bool { Self.version(of: settings.file) != version }

    private static func version(of file: String) -> String {
        var status = stat()
        // Accept only a regular file. Reading a named pipe would block until it has a writer.
        guard stat(file, &status) == 0, status.st_mode & S_IFMT == S_IFREG else { return "" }
        return "\(status.st_ino) \(status.st_size) \(status.st_mtim.tv_sec) \(status.st_mtim.tv_nsec)"
    }

    /// Reads the keys again.
    mutating func read() throws(Problem) {
        let file = settings.file
        version = Self.version(of: file)
        guard !version.isEmpty else { throw Problem("\(file): no such file") }
        let (library, text): (OpenSSL, String)
        do {
            (library, text) = (try OpenSSL.shared.get(), try ProcessEnvironment.current.readFile(file))
        } catch {
            throw Problem("\(file): \(error)")
        }
        let set = try? JSONValue(Array(text.utf8))
        guard let list = set?["keys"]?.elements else {
            throw Problem("\(file) is not a key set; expected {\"keys\": [{\"kty\": …}]} (RFC 7517)")
        }
        var found: [Key] = []
        for value in list {
            func bytes(_ name: String) -> [UInt8] {
                let bytes = (value[name]?.string).flatMap { try? Base64URL.decode(Array($0.utf8).span.bytes) } ?? []
                return name == "n" ? Array(bytes.drop { $0 == 0 }) : bytes
            }
            let key: SignatureKey? =
                switch (value["kty"]?.string, value["crv"]?.string) {
                // A shorter secret could be guessed (RFC 7518, section 3.2).
                case ("oct", _): bytes("k").count >= 32 ? SignatureKey(library, secret: bytes("k")) : nil
                case ("RSA", _):
                    bytes("n").count >= 256 ? SignatureKey(library, modulus: bytes("n"), exponent: bytes("e")) : nil
                case ("EC", "P-256"): SignatureKey(library, x: bytes("x"), y: bytes("y"))
                case ("OKP", "Ed25519"): SignatureKey(library, ed25519: bytes("x"))
                default: nil
                }
            // Skip keys with an unsupported type or algorithm: the set may hold keys for other purposes (RFC 7517,
            // section 5).
            guard let key, value["alg"]?.string ?? key.algorithm.rawValue == key.algorithm.rawValue else { continue }
            let parts =
                ["k", "n", "e", "x", "y"].map { value[$0]?.string ?? "" } + [settings.issuer, settings.audience]
            let digest = library.mac(Array("hypha signer 1".utf8), JSONValue.texts(parts).encoded())
            found.append(Key(id: value["kid"]?.string, key: key, fingerprint: Base64URL.encode(Array(digest[..<16]))))
        }
        guard !found.isEmpty || list.isEmpty else {
            throw Problem(
                "\(file): no supported key; supported are oct (at least 32 bytes), RSA (at least 2048 bits), EC with "
                    + "P-256, and OKP with Ed25519")
        }
        (keys, signers) = (found, Set(found.map(\.fingerprint)))
    }

    /// Returns the identity of a token's bearer. Throws the reason if the token is invalid.
    func check(_ token: String) throws(Problem) -> Credential.Identity {
        guard token.utf8.count <= Self.maximumBytes else {
            throw Problem("it has more than \(Self.maximumBytes) bytes")
        }
        let parts = token.split(separator: ".", omittingEmptySubsequences: false).map { Array($0.utf8) }
        guard parts.count == 3, let head = Self.object(parts[0]), let claims = Self.object(parts[1]),
            let signature = Self.bytes(parts[2])
        else { throw Problem("it is not a JSON Web Token, or has a duplicate field") }
        guard head["crit"] == nil else { throw Problem("crit: it requires unsupported extensions") }
        guard let name = head["alg"]?.string, let algorithm = SignatureKey.Algorithm(rawValue: name) else {
            throw Problem(
                "alg: expected HS256, RS256, ES256 or EdDSA, found \(head["alg"]?.string?.shown ?? "nothing")")
        }
        guard head["kid"].map({ $0.string != nil }) ?? true else { throw Problem("kid: expected a string") }
        let id = head["kid"]?.string
        let named = keys.filter { id == nil || $0.id == id }
        guard !named.isEmpty else { throw Problem("kid: no key \(id?.shown ?? "") is trusted by this node") }
        let fitting = named.filter { $0.key.algorithm == algorithm }
        guard !fitting.isEmpty else { throw Problem("alg: the key is not for \(name)") }
        let signed = parts[0] + [UInt8(ascii: ".")] + parts[1]
        guard let signer = fitting.first(where: { $0.key.verify(signature, of: signed) }) else {
            throw Problem("its signature is invalid")
        }
        return try read(claims, signer: signer.fingerprint)
    }

    private static func bytes(_ part: [UInt8]) -> [UInt8]? { try? Base64URL.decode(part.span.bytes) }

    /// Parses a token's header or claims. Nil also for a duplicate field, because parsers may disagree on which one
    /// wins.
    private static func object(_ part: [UInt8]) -> JSONValue? {
        guard let text = bytes(part), let json = try? JSONValue(request: text.span.bytes),
            let fields = try? JSONType<[(key: Name, value: JSONValue)]>.entries(of: .json).read(json)
        else { return nil }
        // Treat null fields as missing, except `crit`, whose mere presence makes the token invalid.
        return .object(fields.filter { $0.value != .null || $0.key == "crit" }.map { ($0.key.text, $0.value) })
    }

    /// A token that names its recipients must name this cluster (RFC 7519, section 4.1.3).
    private func checkAudience(_ claim: JSONValue?) throws(Problem) {
        guard !settings.audience.isEmpty else {
            guard claim != nil else { return }
            throw Problem(
                "aud: the token names an audience, and this node has none; if the token is meant for this cluster, "
                    + "start the nodes with that value in --jwt-audience")
        }
        let audiences = claim.map { $0.elements ?? [$0] } ?? []
        guard audiences.contains(where: { $0.string == settings.audience }) else {
            throw Problem("aud: does not include --jwt-audience")
        }
    }

    private func read(_ claims: JSONValue, signer: String) throws(Problem) -> Credential.Identity {
        func moment(_ name: String) throws(Problem) -> UInt64? {
            guard let value = claims[name] else { return nil }
            guard let seconds = value.double, seconds >= 0, seconds < 1e11 else {
                throw Problem("\(name): expected seconds since 1970")
            }
            return UInt64(seconds * 1_000)
        }
        let now = WallClock.milliseconds()
        guard let until = try moment("exp") else { throw Problem("exp: required") }
        guard until > now else { throw Problem("exp: it has expired") }
        guard try moment("nbf") ?? 0 <= now + Self.skewMs else { throw Problem("nbf: it is not valid yet") }
        guard settings.issuer.isEmpty || claims["iss"]?.string == settings.issuer else {
            throw Problem("iss: does not match --jwt-issuer")
        }
        try checkAudience(claims["aud"])
        guard let subject = claims["sub"]?.string, (1...255).contains(subject.utf8.count) else {
            throw Problem("sub: required, the caller's name")
        }
        var roles = ["agent"]
        if let given = claims["roles"] {
            roles = given.elements?.compactMap(\.string) ?? []
            guard let count = given.elements?.count, roles.count == count else {
                throw Problem("roles: expected an array of strings")
            }
        }
        let verified = Credential.Identity.statement(
            .init(subject: subject, roles: roles, untilMs: until, signers: [signer]))
        guard let tenant = claims["tenant"] else { return verified }
        guard let name = tenant.string else { throw Problem("tenant: expected a string") }
        return .tenant(name, verified, issuedMs: try moment("iat") ?? 0)
    }
}
