import PackagePlugin

/// Compiles a module's text files, such as the console's JavaScript, into that module.
///
/// It generates `let embeddedFiles: [String: String]`, with the contents of each file that is not Swift, by file name.
/// SwiftPM's own `embedInCode` generates an array literal with one element for each byte, and the compiler needs
/// 13 seconds for 100 kB of that. String literals cost nothing.
@main struct EmbedFiles: BuildToolPlugin {
    private static let script = """
        output=$1
        shift
        {
            echo 'let embeddedFiles: [String: String] = ['
            for file; do
                printf '"%s": #####\"""\\n' "${file##*/}"
                cat "$file"
                printf '\\n\"""#####,\\n'
            done
            echo ']'
        } >"$output"
        """

    func createBuildCommands(context: PluginContext, target: any Target) throws -> [Command] {
        let files = target.sourceModule?.sourceFiles.filter { $0.type == .unknown }.map(\.url) ?? []
        let output = context.pluginWorkDirectoryURL.appending(path: "EmbeddedFiles.swift")
        return [
            .buildCommand(
                displayName: "Embedding the files of \(target.name)", executable: .init(filePath: "/bin/sh"),
                arguments: ["-ec", Self.script, "sh", output.path] + files.map(\.path), inputFiles: files,
                outputFiles: [output])
        ]
    }
}
