import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

struct LoginCommand: AsyncCommand {
    var url = ""
    var usesSystemAuthorities = false
    var fingerprint: String?
    var source = KeySource()

    static let page = HelpPage(
        name: "login", summary: "Save a token for the other commands, and trust its cluster's certificate authority.",
        detail: """
            Reads the token from HYPHA_TOKEN, or prompts for it. The token contains the fingerprint of its cluster's
            certificate authority, and is sent only after the node has presented a certificate from that authority.
            Public names and addresses are verified with the system's authorities instead. The login is saved in
            ~/.config/hypha, which only you can read. An eviction replaces the authority, so older tokens then need
            --fingerprint.

            With --data or --key-file, you log in as the operator, whose token is derived from the cluster key. For a
            node on a loopback address, the key can also be in HYPHA_KEY.
            """,
        examples: [
            ("login https://10.0.0.5:5443", "then: eval \"$(hypha env)\""),
            ("login http://127.0.0.1:5000 --data ~/hypha", "as the operator, on a node's machine"),
        ])
    static var operands: [Operand<Self>] { [Operand("URL", \.url, "The URL of a node")] }
    static var flags: [Flag<Self>] {
        [
            .toggle(
                "system-ca", \.usesSystemAuthorities,
                "Use the system's authorities to verify a node that has --tls-cert",
                variable: false),
            .value(
                "fingerprint", "HEX", \.fingerprint, "Trust this authority instead of the one in the token",
                variable: false, Read.text),
        ] + KeySource.flags(\.source, readsVariables: false)
    }

    func execute() async throws {
        let node = try Self.node(url)
        guard node.isSecure || node.target.isLoopback else {
            throw Problem("\(node) cannot be verified without TLS, so the token is not sent; use its https:// address")
        }
        if let fingerprint, fingerprint.utf8.count != 22 || !fingerprint.allSatisfy(\.isHexDigit) {
            throw Self.usageError(
                "--fingerprint: expected the 22 hexadecimal digits that `hypha key fingerprint` prints")
        }
        guard node.isSecure || fingerprint == nil else {
            throw Self.usageError("--fingerprint needs an https:// address")
        }
        let (token, key) = try credential(for: node)
        var trust = Login.trust
        var authority: String?
        if node.isSecure {
            let found = try await fetchAuthority(from: node, token: token, key: key)
            let isPrivate = NameConstraints([node.target.host]).permits(node.target.host)
            if usesSystemAuthorities || !isPrivate {
                trust = .system(andFile: nil)
            } else if let found {
                trust = .only(found)
            } else {
                throw Problem(
                    "the token has no fingerprint with which to verify \(node); use one from `hypha token create`, or add "
                        + "--fingerprint, or --system-ca if the node has a certificate of its own (--tls-cert)")
            }
            authority = found ?? ""
        }
        let me: JSONValue
        var client = Client(nodes: [node], token: token, trust: trust)
        client.retryTimeout = .zero
        do { me = try await client.request(.get, "/api/access/me") } catch let error as ConnectionError
            where error.kind == .handshakeFailed
        {
            throw Problem(
                "\(node) could not be verified (TLS: \(error.reason)), so the token was not sent. Use a private address or a name that "
                    + "the node knows (--host). A public name or address needs --tls-cert at the node; to accept such a "
                    + "certificate for a private one, add --system-ca")
        }
        try Login(node: node, token: token).save(authority: authority)
        printOutput("logged in as \(printable(me["subject"]?.plain ?? "anonymous")) at \(node)\n")
    }

    /// The token, and the cluster key if the token is derived from it. A key that merely is in the environment is not used
    /// for another machine, which may belong to another cluster.
    private func credential(for node: NodeURL) throws -> (token: String, key: String?) {
        var token = trimmed(ProcessEnvironment.current.environment["HYPHA_TOKEN"] ?? "")
        let namesKey = !source.data.isEmpty || !source.keyFile.isEmpty
        if namesKey || token.isEmpty && node.target.isLoopback, let key = try source.key() {
            return (try OperatorToken.make(from: key), key)
        }
        if token.isEmpty {
            let advice = "set HYPHA_TOKEN, or run this command in a terminal; on a node's machine, pass --data DIR"
            token = try Keyboard.secret("token: ", else: Self.usageError("the token is missing: \(advice)"))
        }
        return (token, nil)
    }

    /// The fingerprint at the end of `hyt_[TENANT.]ID_SECRET.FINGERPRINT`; nil for other tokens.
    private static func fingerprint(in token: String) -> String? {
        let parts = token.split(separator: "_", maxSplits: 2, omittingEmptySubsequences: false)
        guard parts.count == 3, parts[0] == "hyt" else { return nil }
        let ending = parts[2].split(separator: ".")
        return ending.count == 2 ? String(ending[1]) : nil
    }

    /// Downloads the certificate of the cluster's certificate authority, and verifies it against a fingerprint.
    /// Returns it as PEM, or nil without a fingerprint.
    private func fetchAuthority(from node: NodeURL, token: String, key: String?) async throws -> String? {
        let given = fingerprint?.lowercased() ?? Self.fingerprint(in: token)
        guard given != nil || key != nil else { return nil }
        let download = try await ClusterAuthority.Download(from: node)
        let wanted = try given ?? key.map(download.fingerprint(forKey:))
        if let found = wanted.flatMap(download.certificate) { return found }
        guard fingerprint == nil else {
            throw Problem(
                "\(node) has no authority with this fingerprint; check the address, and compare the fingerprint with "
                    + "`hypha key fingerprint`")
        }
        throw Problem(
            "\(node) is not a node of the cluster that issued this token, or its authority has been replaced or has no "
                + "name constraints; check the address and the token. After an eviction, add --fingerprint with the "
                + "output of the operator's `hypha key fingerprint`")
    }
}

struct EnvironmentCommand: Command {
    var json = false

    static let page = HelpPage(
        name: "env", summary: "Print the saved login as environment variables for other programs.",
        examples: [("env", "in a shell: eval \"$(hypha env)\"")])
    static var flags: [Flag<Self>] { [jsonFlag(\.json)] }

    func run() throws {
        guard let login = Login.current else { throw Problem("not logged in; run hypha login URL first") }
        var variables = [("HYPHA_NODES", "\(login.node)"), ("HYPHA_TOKEN", login.token)]
        if login.node.isSecure {
            // Make OpenSSL, curl, Python's requests and Node.js trust the cluster's certificate authority.
            variables += [
                ("SSL_CERT_FILE", Login.bundle), ("CURL_CA_BUNDLE", Login.bundle), ("REQUESTS_CA_BUNDLE", Login.bundle),
                ("NODE_EXTRA_CA_CERTS", Login.authority),
            ]
        }
        guard !json else { return printOutput(line(.object(variables.map { ($0.0, .string($0.1)) }))) }
        printOutput(variables.map { "export \($0.0)=\(shellQuoted($0.1))\n" }.joined())
    }
}
