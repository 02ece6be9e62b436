import Foundation
import PackagePlugin

/// Compiles `Clients/javascript` into the server, which serves it below `/clients`.
///
/// It generates `JavaScriptClient.module`, the output of that package's `bundle.sh`, and `JavaScriptClient.declarations`.
/// SwiftPM lists the modules when it plans a build, so touch `Package.swift` after you have added or removed one.
@main struct EmbedJavaScriptClient: BuildToolPlugin {
    private static let script = """
        {
            echo 'enum JavaScriptClient {'
            printf 'static let module = #####\"""\\n'
            sh "$2"
            printf '\\n\"""#####\\nstatic let declarations = #####\"""\\n'
            cat "$3"
            printf '\\n\"""#####\\n}\\n'
        } >"$1"
        """

    func createBuildCommands(context: PluginContext, target: any Target) throws -> [Command] {
        let client = context.package.directoryURL.appending(path: "Clients/javascript")
        let (bundler, declarations) = (client.appending(path: "bundle.sh"), client.appending(path: "hypha.d.mts"))
        let modules = try FileManager.default
            .contentsOfDirectory(at: client.appending(path: "src"), includingPropertiesForKeys: nil)
            .filter { $0.pathExtension == "mjs" }
        let output = context.pluginWorkDirectoryURL.appending(path: "JavaScriptClient.swift")
        return [
            .buildCommand(
                displayName: "Embedding the JavaScript client", executable: .init(filePath: "/bin/sh"),
                arguments: ["-ec", Self.script, "sh", output.path, bundler.path, declarations.path],
                inputFiles: [bundler, declarations] + modules.sorted { $0.path < $1.path }, outputFiles: [output])
        ]
    }
}
