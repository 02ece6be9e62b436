import HyphaClient
import JSON
import Testing

@testable import Runner

@Suite("The tools of an MCP server")
struct MCPToolsTests {
    @Test("The only remaining tool does not receive a task that was assigned for a removed one")
    func removedTool() throws {
        let tools = MCPTools([["name": "delete"]], of: "files")
        #expect(try tools.tool(for: nil).name == "delete")
        #expect(try tools.tool(for: "files.delete").name == "delete")
        #expect(throws: TaskFailure.self) { try tools.tool(for: "files.read") }
    }
}
