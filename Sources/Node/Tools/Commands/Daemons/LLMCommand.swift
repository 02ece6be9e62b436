import CLISupport
import Gateway
import Glibc
import HyphaClient
import Transport

struct LLMCommand: Command {
    private static let defaultFile = "llm.json"

    var file = ""
    var options = GatewayOptions()

    static let page = HelpPage(
        name: "llm", summary: "Run a model gateway, which holds the providers' keys and serves all nodes.",
        detail: """
            Every node then serves OpenAI's and Anthropic's APIs at /v1. Without a configuration file, the gateway
            announces the models of Ollama, llama.cpp and vLLM on this machine. The file lists providers and models:
            {"providers": {"openai": {"url": "https://api.openai.com/v1", "key_env": "OPENAI_API_KEY"}},
            "models": {"writer": ["openai/gpt-4o"]}}
            Without "models", each provider serves the models that it lists.
            If the nodes require tokens, set HYPHA_TOKEN to one with the role gateway.
            """,
        examples: [
            ("llm", "with ./llm.json, or else the local model servers"),
            ("llm --config models.json --node https://10.0.0.5:5000", "for a cluster on other machines"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value("config", "FILE", \.file, "Providers and models", default: defaultFile, Read.text),
            nodesFlag(\.options.nodes, "Nodes to connect to first"),
            .value(
                "name", "NAME", \.options.name, "The gateway's agent name", default: "the token's, or llm@HOST:PORT",
                Read.name),
            .value(
                "http", "HOST:PORT", \.options.address, "The gateway's own endpoint, which forwards to any node",
                default: "127.0.0.1:4000", Read.hostPort),
            .value(
                "tls-cert", "FILE", \.options.tlsCertificate, "The certificate chain of that endpoint, as PEM",
                default: "none", Read.text),
            .value(
                "tls-key", "FILE", \.options.tlsKey, "The certificate's private key, as PEM", default: "none", Read.text
            ),
            .toggle("insecure", \.options.isInsecure, "Allow that endpoint beyond loopback without TLS"),
        ]
    }

    func run() throws {
        ProcessEnvironment.hideVariables()
        let path = file.isEmpty ? Self.defaultFile : file
        var text = GatewayConfiguration.localServers
        if !file.isEmpty || access(path, F_OK) == 0 {
            do { text = try ProcessEnvironment.current.readFile(path) } catch {
                throw Problem(
                    "\(path): \(error); this file lists the providers and models, for example \(GatewayConfiguration.example)"
                )
            }
        }
        let configuration: GatewayConfiguration
        do throws(Problem) {
            configuration = try GatewayConfiguration(text) { name in getenv(name).map { String(cString: $0) } }
        } catch {
            throw Problem("\(path): \(error)")
        }
        try ModelGateway.serve(configuration, options)
    }
}
