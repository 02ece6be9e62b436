import HyphaClient
import Transport
import CLISupport
import Gateway
import Glibc

struct LLMCommand: Command {
    var file = "llm.json"
    var address = HostPort(host: "127.0.0.1", port: 4_000)
    var nodes = [NodeURL.local]
    var name = ""

    static let page = HelpPage(
        name: "llm", summary: "Run an OpenAI-compatible gateway that holds the providers' keys and records usage.",
        detail: """
            The configuration file lists providers and models:
            {"providers": {"openai": {"url": "https://api.openai.com/v1", "key_env": "OPENAI_API_KEY"}},
            "models": {"*": ["openai/*"]}}
            If a name maps to several models, they are tried in order. Clients on other machines need a cluster token.
            If the nodes require tokens, set HYPHA_TOKEN to one with the role gateway.
            """,
        examples: [
            ("llm", "with ./llm.json, at http://127.0.0.1:4000/v1"),
            ("llm --config models.json --http 10.0.0.5:4000", "reachable from other machines"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value("config", "FILE", \.file, "Providers and models", default: "llm.json", Read.text),
            .value(
                "http", "HOST:PORT", \.address, "The address to listen on", default: "127.0.0.1:4000", Read.hostPort),
            nodesFlag(\.nodes, "Nodes, tried in this order"),
            .value(
                "name", "NAME", \.name, "The gateway's agent name", default: "the token's, or llm@HOST:PORT", Read.name),
        ]
    }

    func run() throws {
        ProcessEnvironment.hideVariables()
        let text: String

        do { text = try ProcessEnvironment.current.readFile(file) } catch {
            throw Problem(
                "\(file): \(error); this file lists the providers and models, for example \(GatewayConfiguration.example)"
            )
        }
        let configuration: GatewayConfiguration
        do throws(Problem) {
            configuration = try GatewayConfiguration(text) { name in getenv(name).map { String(cString: $0) } }
        } catch {
            throw Problem("\(file): \(error)")
        }
        try ModelGateway.serve(configuration, at: address, nodes: nodes, name: name)
    }
}
