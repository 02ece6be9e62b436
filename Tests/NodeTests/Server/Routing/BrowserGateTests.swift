import JSON
import Testing
import Transport

@testable import Server

@Suite("Cross-site requests from browsers")
struct BrowserGateTests {
    /// The status with which a request is refused; 0 for one that is let in.
    private func verdict(
        _ headers: String, method: String = "GET", path: String = "/api/events", overLoopback: Bool = true
    ) throws -> UInt16 {
        var gate = BrowserGate()
        gate.hosts = ["mybox"]
        gate.origins = ["https://app.example"]
        let text = Array("\(method) \(path) HTTP/1.1\r\n\(headers)\r\n".utf8)
        var parser = HTTPParser()
        guard case .request = parser.read(text.span.bytes) else { throw Refusal(.invalidRequest, "unreadable") }
        do throws(Refusal) {
            // Run twice, to cover the state that the first request leaves in the gate.
            for _ in 0..<2 {
                _ = try gate.admit(
                    parser.head, text.span.bytes, isOverLoopback: { overLoopback },
                    members: ["http://10.0.0.7:5000", "http://127.0.0.1:5001"])
            }
            return 0
        } catch {
            return error.status
        }
    }

    @Test(
        "On loopback, only host names that no other party can own are accepted",
        arguments: [
            ("127.0.0.1:5000", 0), ("[::1]:5000", 0), ("localhost:5000", 0), ("LocalHost", 0), ("localhost.", 0),
            ("mybox:5000", 0), ("10.0.0.7", 0), ("evil.example:5000", 421), ("evil.local", 421), ("evil", 421),
            ("127.0.0.1.evil.example", 421), ("localhost.evil.example:5000", 421),
        ] as [(String, UInt16)])
    func hosts(host: String, expected: UInt16) throws {
        #expect(try verdict("Host: \(host)\r\n") == expected)
    }

    @Test("On other addresses, local host names are accepted too")
    func localNames() throws {
        #expect(try verdict("Host: node-1:5000\r\n", overLoopback: false) == 0)
        #expect(try verdict("Host: node-1.local\r\n", overLoopback: false) == 0)
        #expect(try verdict("Host: evil.example\r\n", overLoopback: false) == 421)
    }

    @Test(
        "A page of this node, of a member or of a site that the operator allows may send requests",
        arguments: [
            ("http://localhost:5000", 0), ("https://localhost:5000", 0), ("http://10.0.0.7:5000", 0),
            ("https://app.example", 0), ("http://localhost:3000", 403), ("https://evil.example", 403), ("null", 403),
            ("http://app.example", 403), ("localhost:5000", 403), ("http://localhost:5001", 0),
            ("https://localhost:5001", 403), ("http://localhost:50011", 403),
        ] as [(String, UInt16)])
    func origins(origin: String, expected: UInt16) throws {
        for method in ["GET", "POST", "DELETE", "OPTIONS"] {
            #expect(try verdict("Host: localhost:5000\r\nOrigin: \(origin)\r\n", method: method) == expected)
        }
    }

    @Test("Without Origin, a resource embedded by a foreign page is refused, but a link to a page without data is not")
    func embedded() throws {
        func fetch(_ site: String, _ mode: String, _ destination: String) -> String {
            "Host: localhost\r\nSec-Fetch-Site: \(site)\r\nSec-Fetch-Mode: \(mode)\r\nSec-Fetch-Dest: \(destination)\r\n"
        }
        #expect(try verdict(fetch("cross-site", "no-cors", "image")) == 403)
        #expect(try verdict(fetch("same-site", "no-cors", "image")) == 403, "another port of this machine")
        #expect(try verdict(fetch("cross-site", "navigate", "document")) == 403)
        #expect(try verdict(fetch("cross-site", "navigate", "document"), path: "/docs") == 0)
        #expect(try verdict(fetch("cross-site", "navigate", "iframe"), path: "/docs") == 403)
        #expect(try verdict(fetch("none", "navigate", "document")) == 0)
        #expect(try verdict(fetch("same-origin", "cors", "empty")) == 0)
        #expect(try verdict("Host: localhost\r\nSec-Fetch-Site: cross-site\r\n") == 403)
    }

    @Test("A browser that names the site only in Referer gets a stream only for this node's own pages")
    func streamsOverPlainHTTP() throws {
        func isUnnamed(_ headers: String) throws -> Bool {
            let text = Array("GET /api/stream HTTP/1.1\r\nHost: 10.0.0.7:5000\r\n\(headers)\r\n".utf8)
            var (gate, parser) = (BrowserGate(), HTTPParser())
            _ = parser.read(text.span.bytes)
            return try gate.admit(parser.head, text.span.bytes, isOverLoopback: { false }, members: []) == .unnamed
        }
        let browser = "User-Agent: Mozilla/5.0 (X11)\r\n"
        #expect(try !isUnnamed("User-Agent: curl/8.0\r\n"))
        #expect(try !isUnnamed(browser + "Referer: http://10.0.0.7:5000/console\r\n"))
        #expect(try isUnnamed(browser))
        #expect(try isUnnamed(browser + "Referer: http://evil.example/\r\n"))
        #expect(try isUnnamed(browser + "Referer: http://evil.example/http://10.0.0.7:5000/\r\n"))
        #expect(try !isUnnamed(browser + "Sec-Fetch-Site: none\r\n"), "the browser says more")
    }
}
