import Engine
import Testing

@testable import Server

@Suite("The marker file")
struct MarkerFileTests {
    /// Each process is killed during a version of one document, or between two documents if that is nil.
    @Test(
        "A kill is a crash only if the previous one has hit the same version",
        arguments: [([1], 0), ([1, 2, 3], 0), ([1, nil, 1], 0), ([1, 1], 1), ([1, 2, 2, 2], 2)] as [([UInt64?], Int)])
    func kills(during versions: [UInt64?], crashes: Int) throws {
        let folder = try Folder()
        for version in versions {
            let marker = try MarkerFile(path: folder.path + "/deciding")
            if let version { marker.begin("execution/e", version: version) }
        }
        let deaths = try MarkerFile(path: folder.path + "/deciding").deaths
        #expect(deaths.map(\.document) == Array(repeating: "execution/e", count: crashes))
        withExtendedLifetime(folder) {}
    }
}
