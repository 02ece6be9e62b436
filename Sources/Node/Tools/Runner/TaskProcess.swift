import CLISupport
import HyphaClient
import JSON
import Synchronization

/// Runs a program once for each task: the task on standard input, the result on standard output, and the log on
/// standard error.
struct TaskProcess: Sendable {
    enum Output: Equatable {
        case value(JSONValue)
        case file([UInt8], mediaType: String)
    }

    private static let maximumOutput = Client.maximumLoadedBytes

    private let deployment: Deployment

    init(_ deployment: Deployment) { self.deployment = deployment }

    @Sendable func perform(_ task: AssignedTask) async throws -> JSONValue {
        let (program, context) = (deployment.program, deployment.context)
        let environment = try await context.environment(for: deployment, task: task)
        try Task.checkCancellation()
        let process = try Subprocess([program.path], in: context.directory, environment: environment)
        process.send(task.json)
        process.closeInput()
        let output = Mutex([UInt8]())
        let exit = try await TaskLog.record(for: task, onError: deployment.log) { log in
            await process.wait(
                onOutput: { bytes in
                    output.withLock {
                        if $0.count <= Self.maximumOutput { $0 += bytes }
                        if $0.count > Self.maximumOutput { process.stop() }
                    }
                }, onError: { log.add($0) })
        }
        // A program that handles SIGTERM may exit with 0 although it has not finished.
        try Task.checkCancellation()
        switch try Self.result(of: exit, output: output.withLock { $0 }) {
        case .value(let value): return value
        case .file(let bytes, let mediaType):
            return try await task.client.upload(bytes, .init(mediaType: mediaType)).json
        }
    }

    /// The exit codes are those of sysexits.h.
    static func result(of exit: Subprocess.Exit, output: [UInt8]) throws(TaskFailure) -> Output {
        guard output.count <= maximumOutput else {
            throw TaskFailure(
                "its result has more than \(sizeText(maximumOutput)); write it to a file, and end with `hypha blob put FILE`",
                isRetryable: false)
        }
        guard exit.status == .exited(0) else {
            throw TaskFailure("the program \(exit)", isRetryable: ![.exited(64), .exited(65)].contains(exit.status))
        }
        let binaryType = MediaType.of(content: output)
        guard binaryType == nil, let text = String(validating: output, as: UTF8.self) else {
            return .file(output, mediaType: binaryType ?? BlobReference.defaultMediaType)
        }
        return .value(JSONValue(jsonOrText: text))
    }
}
