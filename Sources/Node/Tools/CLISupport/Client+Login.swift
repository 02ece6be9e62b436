import HyphaClient
import Transport

extension Client {
    /// A client with the user's credentials: the token in `HYPHA_TOKEN` or that of `hypha login`, and the certificate
    /// authority that the login has saved.
    ///
    /// - Parameter token: Overrides the user's token. An empty string sends none.
    package static func forUser(
        _ nodes: [NodeURL], agent: String? = nil, token: String? = nil, tenant: String? = nil,
        retryTimeout: Duration = .seconds(60)
    ) -> Client {
        let token = token ?? Login.token(for: nodes)
        var client = Client(
            nodes: nodes, agent: agent, token: token == "" ? nil : token, tenant: tenant, trust: Login.trust)
        client.retryTimeout = retryTimeout
        // Even a command that tries each node once outlasts the time in which its node notices the loss of a peer.
        client.leastPatience = .seconds(12)
        return client
    }
}

/// An error as one line for the terminal, with advice where the user can fix the cause.
package func describe(_ error: any Error) -> String {
    if let error = error as? APIError { return printable(error.withCommandAdvice) }
    guard let error = error as? ConnectionError else { return "\(error)" }
    let node = error.node
    let advice =
        switch error.kind {
        case .unreachable where node.target.isLoopback && Login.current?.node.target.isLoopback == false:
            "to use the node of your login, run: eval \"$(\(programName) env)\""
        case .unreachable where node.target.isLoopback:
            "start a node with `\(programName) serve --http \(node.target)`, or choose another with --node URL"
        case .unreachable: "check that the node is running, or choose another with --node URL"
        case .handshakeFailed: "if this is your cluster, log in with one of its tokens: hypha login \(node)"
        case .closed, .timedOut: "try again, or choose another node with --node URL"
        case .invalidResponse: "check that --node names a Hypha node"
        }
    return "\(printable("\(error)")); \(advice)"
}
