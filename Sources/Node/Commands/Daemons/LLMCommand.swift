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
        name: "llm", summary: "Give agents one door to all models, which counts what they ask and keeps the keys.",
        detail: """
            Speaks OpenAI's API. A file says who has models: {"providers": {"openai": {"url": "https://api.openai.com/v1",
            "key_env": "OPENAI_API_KEY"}}, "models": {"*": ["openai/*"]}}. Several models behind one name are
            tried in their order. On other machines than its own, clients need a token of the cluster.
            Where nodes require tokens, give the gateway one with the role gateway in HYPHA_TOKEN.
            """,
        examples: [
            ("llm", "with ./llm.json, at http://127.0.0.1:4000/v1"),
            ("llm --config models.json --http 10.0.0.5:4000", "for other machines, too"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value("config", "FILE", \.file, "Providers and models", default: "llm.json", Read.text),
            .value("http", "HOST:PORT", \.address, "Where clients ask", default: "127.0.0.1:4000", Read.hostPort),
            nodesFlag(\.nodes, "Nodes, tried in this order"),
            .value("name", "NAME", \.name, "Its name as an agent", default: "the token's, or llm@HOST:PORT", Read.name),
        ]
    }

    func run() throws {
        let text: String
        do { text = try Surroundings.current.readFile(file) } catch {
            throw Problem("\(file): \(error); it says who has models, for example \(GatewayConfiguration.example)")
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
