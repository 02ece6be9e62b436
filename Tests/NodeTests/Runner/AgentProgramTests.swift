import CLISupport
import JSON
import Testing

@testable import Runner

private func json(_ text: String) -> JSONValue { try! JSONValue(Array(text.utf8)) }

@Suite("Agents in a folder")
struct AgentProgramTests {
    private func read(_ text: String, isExecutable: Bool = true) throws -> AgentProgram {
        try AgentProgram(program: "/a/b.py", named: "b", Array(text.utf8), isExecutable: isExecutable)
    }

    @Test("declare their capabilities in a comment near the top of the file")
    func settings() throws {
        let found = try read(
            "#!/bin/sh\n# hypha: capabilities=a,b max=3 timeout=2s mode=serve description=does this, and that\n")
        #expect(
            found.capabilities == ["a", "b"] && found.maximum == 3 && found.timeoutMs == 2_000 && found.kind == .serve)
        #expect(found.description == "does this, and that")
        #expect(try read("// hypha: max=2").maximum == 2 && read("x = 'see hypha: max=2'").maximum == 1)
        #expect(try read("", isExecutable: false).kind == .python && read("").kind == .once)
        #expect(throws: Problem.self) { try read("# hypha: max=0") }
        #expect(throws: Problem.self) { try read("# hypha: mod=serve") }
    }

    @Test(
        "refuse settings that would have no effect",
        arguments: [
            (
                "# hypha: mod=serve",
                "mod: unknown field; the known ones are capabilities, description, max, timeout, mode"
            ),
            ("# hypha: serve", "serve: expected KEY=VALUE; the keys are capabilities,"),
            ("# hypha: max = 2", "max: expected KEY=VALUE"),
            ("# hypha: max=2\n# hypha: max=3", "max: appears twice"),
            ("# hypha: timeout=60", "timeout: expected a duration with its unit"),
            ("# hypha: mode=python capabilities=a", "capabilities: has no effect"),
            ("# hypha: mode=python description=a", "description: has no effect"),
        ])
    func badSettings(program: String, message: String) {
        #expect { try read(program) } throws: { "\($0)".contains(message) }
    }

    @Test("may close their comment, and may have a variable called hypha")
    func notSettings() throws {
        #expect(try read("/* hypha: max=2 */").maximum == 2 && read("<!-- hypha: max=3 -->").maximum == 3)
        #expect(try read("    hypha: Hypha = None").maximum == 1)
    }

    @Test(
        "refuse unknown keys and wrong types in their files",
        arguments: [
            ("mcp", #"{"command":"x","cwd":"/"}"#, "cwd: unknown field; the known ones are command, args, env, max"),
            ("mcp", #"{"command":"x","args":"-y"}"#, "args: expected an array"),
            ("mcp", #"{"command":"x","env":{"A":1}}"#, "env.A: expected a string"),
            ("a2a", #"{"name":"n","url":"http://x","timeout":5}"#, "timeout: unknown field"),
            ("a2a", #"{"url":"http://x","skills":[{"id":"s","tags":[]}],"max":0}"#, "max: expected a whole number"),
        ])
    func badFiles(type: String, file: String, message: String) {
        #expect { try AgentProgram(file: "/x", named: "x", type: type, Array(file.utf8)) } throws: {
            "\($0)".contains(message)
        }
    }

    @Test("report how a child process ended from its wait status")
    func childEnds() {
        #expect(ChildProcess.End(waitStatus: 0) == .exited(0))
        #expect(ChildProcess.End(waitStatus: 3 << 8) == .exited(3))
        #expect(ChildProcess.End(waitStatus: 9) == .signalled(9))
        #expect(ChildProcess.End(waitStatus: 11 | 0x80) == .signalled(11), "with a core dump")
        #expect(ChildProcess.End.signalled(9).description == "was ended by signal 9 (killed)")
    }

    @Test("end with a result, or with a reason")
    func ends() {
        #expect(
            TaskOutcome(exitCode: 0, output: Array("{\"a\":1}\n".utf8), lastError: "") == .result(json(#"{"a":1}"#)))
        #expect(TaskOutcome(exitCode: 0, output: Array("two words\n".utf8), lastError: "x") == .result("two words"))
        #expect(TaskOutcome(exitCode: 65, output: [], lastError: "no") == .failure("exit code 65: no", retry: false))
        #expect(TaskOutcome(exitCode: 75, output: [], lastError: "") == .failure("exit code 75"))
    }

    @Test("may be MCP servers or remote agents")
    func descriptions() throws {
        func read(_ type: String, _ text: String) throws -> AgentProgram {
            try AgentProgram(file: "/x", named: "x", type: type, Array(text.utf8))
        }
        let tools = try read("mcp", #"{"command":"npx","args":["-y","files"],"env":{"A":"b"}}"#)
        #expect(tools.kind == .mcp(["npx", "-y", "files"], environment: ["A": "b"]))
        let card = try read(
            "a2a", #"{"url":"http://old","supportedInterfaces":[{"url":"http://new/a"}],"skills":[{"id":"s"}]}"#)
        #expect(card.kind == .remote("http://new/a") && card.capabilities == ["s"])
        #expect(throws: Problem.self) { try read("mcp", "{}") }
        #expect(throws: Problem.self) { try read("a2a", "{}") }
    }
}
