import CLISupport
import HyphaClient
import JSON
import Testing

@testable import Runner

private func json(_ text: String) -> JSONValue { try! JSONValue(Array(text.utf8)) }

@Suite("Agents in a folder")
struct AgentProgramTests {
    private func read(_ text: String, isExecutable: Bool = true) throws -> AgentProgram {
        try AgentProgram.program(at: "/a/b.py", Array(text.utf8), isExecutable: isExecutable)
    }

    private func read(file: String, _ text: String) throws -> [AgentProgram] {
        let variables = ["HOME": "/home/ada", "EMPTY": ""]
        return try AgentProgram.all(in: file, Array(text.utf8), isExecutable: false, variables: variables).map {
            try $0.get()
        }
    }

    @Test("declare grants on several lines, and beside other settings")
    func permissions() throws {
        let found = try read(
            "# hypha: can=write topic a.>, read chat * max=2\n<!-- hypha: role=reader can=read task > -->")
        #expect(found.permissions.grants == ["write topic a.>", "read chat *", "read task >"])
        #expect(found.permissions.roles == ["reader"] && found.maximum == 2)
        #expect(throws: Problem.self) { try AgentPermissions.inferred(["manage task >"]) }
    }

    @Test("get the grants for the scopes and chats that they declare, and no others")
    func swarmGrants() throws {
        #expect(
            try read("# hypha: scopes=dates,ui.> chats=lab").permissions.grants == [
                "read scope dates", "write scope dates", "read scope ui.>", "write scope ui.>", "read chat lab",
                "write chat lab", "read agent >",
            ])
        #expect(try read("# hypha: max=2").permissions.grants.isEmpty)
    }

    @Test("declare their capabilities in a comment near the top of the file")
    func settings() throws {
        let found = try read(
            "#!/bin/sh\n# hypha: capabilities=a,b max=3 timeout=2s mode=serve description=does this, and that\n")
        #expect(
            found.capabilities == ["a", "b"] && found.maximum == 3 && found.timeoutMs == 2_000 && found.kind == .serve)
        #expect(found.description == "does this, and that")
        #expect(try read("// hypha: max=2").maximum == 2 && read("x = 'see hypha: max=2'").maximum == nil)
        #expect(try read("", isExecutable: false).kind == .python && read("").kind == .once)
        #expect(throws: Problem.self) { try read("# hypha: max=0") }
        #expect(throws: Problem.self) { try read("# hypha: mod=serve") }
    }

    @Test(
        "refuse settings that would have no effect",
        arguments: [
            (
                "# hypha: mod=serve",
                "mod: unknown field; the known ones are capabilities, description, max, cluster_max, timeout, mode"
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
        #expect(try read("    hypha: Hypha = None").maximum == nil)
    }

    @Test(
        "refuse unknown keys and wrong types in their files",
        arguments: [
            ("mcp", #"{"command":"x","dir":"/"}"#, "dir: unknown field"),
            ("mcp", #"{"command":"x","headers":{"A":"b"}}"#, "command: cannot be combined with url or headers"),
            ("mcp", #"{"url":"http://x","env":{"A":"b"}}"#, "url: cannot be combined"),
            ("mcp", #"{"mcpServers":{"a":{"command":"${NONE}"}}}"#, "a: the variable NONE is not set"),
            ("mcp", #"{"mcpServers":{},"other":1}"#, "other: unknown field"), ("mcp", "{}", "command: required"),
            ("a2a", "{}", "url: required"),
            ("mcp", #"{"command":"x","args":"-y"}"#, "args: expected an array"),
            ("mcp", #"{"command":"x","env":{"A":[]}}"#, "env.A: expected a string"),
            ("a2a", #"{"name":"n","url":"http://x","timeout":5}"#, "timeout: unknown field"),
            ("a2a", #"{"url":"http://x","skills":[{"id":"s","tags":[]}],"max":0}"#, "max: expected a whole number"),
        ])
    func badFiles(type: String, file: String, message: String) {
        #expect { try read(file: "/x.\(type).json", file) } throws: {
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
    func ends() throws {
        func result(_ code: Int32, _ output: [UInt8]) throws(TaskFailure) -> TaskProcess.Output {
            try TaskProcess.result(of: Subprocess.Exit(status: .exited(code), lastError: "no"), output: output)
        }
        #expect(try result(0, Array("{\"a\":1}\n".utf8)) == .value(json(#"{"a":1}"#)))
        #expect(try result(0, Array("two words\n".utf8)) == .value("two words"))
        #expect(try result(0, [0xff]) == .file([0xff], mediaType: "application/octet-stream"))
        let pdf = Array("%PDF-1.4\n".utf8)
        #expect(try result(0, pdf) == .file(pdf, mediaType: "application/pdf"))
        for (code, output, isRetryable) in [(75, [], true), (65, [], false), (64, [0xff], false)]
            as [(Int32, [UInt8], Bool)]
        {
            let failure = #expect(throws: TaskFailure.self) { try result(code, output) }
            #expect(failure?.isRetryable == isRetryable)
        }
    }

    @Test("may be MCP servers or remote agents")
    func descriptions() throws {
        func server(_ text: String) throws -> MCPServer? {
            if case .mcp(let server) = try read(file: "/.mcp.json", text).first?.kind { server } else { nil }
        }
        let published = #"""
            {"mcpServers": {"files": {"command": "npx", "args": ["-y", "@modelcontextprotocol/server-filesystem", "${HOME}"]}}}
            """#
        #expect(try server(published)?.arguments.last == "/home/ada")
        let remote = try server(
            #"{"servers":{"a":{"url":"http://${EMPTY:-h}${NONE:-}/sse","headers":{"A":"${env:HOME} $x"}}},"inputs":[]}"#
        )
        #expect(remote?.url == "http://h/sse" && remote?.transport == .sse && remote?.headers == ["A": "/home/ada $x"])
        let bare = try server(
            #"{"a":{"transport":"local","command":"${NONE:-${userHome}/x}","env":{"N":1},"timeout":60,"trust":true}}"#)
        #expect(bare?.command == "/home/ada/x" && bare?.environment == ["N": "1"] && bare?.timeoutMs == 60_000)
        let card = try read(
            file: "/x.a2a.json",
            #"{"url":"http://old","supportedInterfaces":[{"url":"http://new/a"}],"skills":[{"id":"s"}]}"#)
        #expect(card.map(\.kind) == [.remote(.init(url: "http://new/a"))] && card[0].capabilities == ["s"])
    }
}
