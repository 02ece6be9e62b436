import CLISupport
import Testing

@testable import Commands
@testable import Server

private func words(_ line: String) -> [String] { line.split(separator: " ").map(String.init) }

/// The name of the command that a line runs, or the message that refuses it.
private func outcome(_ arguments: [String]) -> String {
    do throws(UsageError) {
        switch try Invocation.parse(arguments, ProcessEnvironment()) {
        case .run(let command): return type(of: command).page.name
        case .print(let text): return text
        }
    } catch {
        return error.message
    }
}

@Suite("The grammar hypha NOUN VERB")
struct GrammarTests {
    private let grammar = Invocation.grammar

    @Test("A command is a noun in the singular and a verb, or one of the few single words")
    func names() {
        let singleWords =
            "serve init cluster demo health usage run llm mcp bridge forward can login env cert completions man"
        #expect(grammar.commands.map { $0.page }.filter { $0.verb == nil }.map(\.name) == words(singleWords))
        #expect(grammar.commands.allSatisfy { words($0.page.name).count <= 2 })
        #expect(Set(grammar.nouns.map(\.name)) == Set(Commands.nounSummaries.keys))
        #expect(!grammar.nouns.contains { $0.name.hasSuffix("s") })
    }

    @Test("A plural works like the singular, and lists if it has no verb; a singular alone shows its verbs")
    func plurals() {
        for noun in grammar.nouns {
            #expect(outcome([noun.name]) == "hypha \(noun.name) needs a verb:\n\(noun.verbTable)")
            for verb in noun.verbs {
                #expect(outcome([noun.plural, verb, "--help"]) == noun.command(verb)?.help)
            }
            guard noun.verbs.contains("list") else { continue }
            for rest in [[], ["--json"], ["list"]] { #expect(outcome([noun.plural] + rest) == "\(noun.name) list") }
        }
        #expect(outcome(words("costs --agent ada")) == "cost list")
    }

    @Test("Every command has --json, unless it keeps running or writes a file's contents or a data directory")
    func json() {
        let daemons = ["serve", "cluster", "demo", "run", "llm", "mcp", "bridge", "forward"]
        let files = ["blob get", "cert", "key new", "data export", "completions", "man"]
        let writers = ["login", "data backup", "data restore"]
        let lacking = grammar.commands.filter { !$0.rows.contains { $0.name == "json" } }.map { $0.page.name }
        #expect(Set(lacking) == Set(daemons + files + writers))
    }

    @Test("A flag takes the same kind of value in every command")
    func oneMeaning() {
        // The flags of `serve` are the keys of configuration files, which stay compatible.
        let rows = grammar.commands.filter { $0.page.name != "serve" }.flatMap { $0.rows }
        // A chat's topic is text. Live events are matched by a pattern of scopes, and stored ones by one scope.
        for (name, uses) in Dictionary(grouping: rows, by: \.name) where !["topic", "scope"].contains(name) {
            #expect(Set(uses.map { $0.placeholder.replacing(",…", with: "") }).count == 1, "--\(name)")
        }
    }

    @Test("A usage error suggests the likely correction")
    func mistakes() {
        #expect(outcome(words("workflow show")).hasPrefix("NAME is missing"))
        #expect(outcome(words("tasks list --limt 1")).hasSuffix("did you mean --limit?"))
        #expect(outcome(words("tasks lst")) == "'lst' is not a verb of hypha task; did you mean list?")
    }
}
