# The REST routes. `server.rs` makes an OpenAPI document of this file, and `Operation` there explains the keys.
# A test fails if a route is missing here. The document of a model replaces some schemas; see `model.rs`.
operations:
  - method: post
    paths:
      predict: "/v1/models/{model}:predict"
      predictWithVersion: "/v1/models/{model}/versions/{version}:predict"
    tag: Predictions
    summary: Predict from rows of plain JSON, or from a request of KServe V1 or TensorFlow Serving
    parameters: [key, factors]
    request: PredictRequest
    uploads: true
    csv: true
    response: PredictResponse
    predicts: true
  - method: post
    paths:
      explain: "/v1/models/{model}:explain"
      explainWithVersion: "/v1/models/{model}/versions/{version}:explain"
    tag: Predictions
    summary: Predict, and add the feature attributions of each row as starling_factors
    parameters: [key, factors]
    request: PredictRequest
    response: PredictResponse
    predicts: true
  - method: post
    paths:
      invoke: "/v1/models/{model}/invocations"
      invokeVersion: "/v1/models/{model}/versions/{version}/invocations"
    tag: Predictions
    summary: Predict from a request of MLflow
    parameters: [key, factors]
    request: Envelope
    csv: true
    response: Predictions
    predicts: true
  - method: post
    paths:
      infer: "/v2/models/{model}/infer"
      inferWithVersion: "/v2/models/{model}/versions/{version}/infer"
    tag: Predictions
    summary: Predict from tensors of the Open Inference Protocol
    parameters: [key]
    request: InferenceRequest
    response: InferenceResponse
    predicts: true
  - method: post
    paths: { embed: /v1/embeddings }
    tag: Predictions
    summary: Embed texts, for OpenAI's clients
    parameters: [key]
    request: EmbeddingsRequest
    response: Embeddings
    predicts: true
  - method: post
    paths: { rerank: /v1/rerank, rerankV2: /v2/rerank }
    tag: Predictions
    summary: Rank documents, for Cohere's clients
    parameters: [key]
    request: RerankRequest
    response: Ranking
    predicts: true

  - method: post
    paths: { sendFeedback: /v1/feedback }
    tag: Monitoring
    summary: Report labels or rewards for earlier predictions
    parameters: [wait]
    request: FeedbackRequest
    response: FeedbackResponse
    responses:
      "202":
        description: The feedback is stored, and will be delivered to the node that made the prediction.
        content: { application/json: { schema: { $ref: "#/components/schemas/Receipt" } } }
      default:
        description: A single item was refused, or the request as a whole.
        content:
          application/json:
            schema: { anyOf: [{ $ref: "#/components/schemas/Receipt" }, { $ref: "#/components/schemas/Error" }] }
  - method: post
    paths: { query: /v1/query }
    tag: Monitoring
    summary: Run SQL on the inference log
    request: Query
    responses:
      "200":
        description: The result in the requested format.
        headers:
          x-starling-notes: { description: Why the result may be incomplete., schema: { type: string } }
        content:
          application/json: { schema: { type: array, items: { type: object } } }
          text/csv: {}
          text/plain: {}
          application/vnd.apache.parquet: {}
  - method: get
    paths:
      getAllStatistics: /v2/models/stats
      getStatistics: "/v2/models/{model}/stats"
      getVersionStatistics: "/v2/models/{model}/versions/{version}/stats"
    tag: Monitoring
    summary: Counts and durations on this node, in Triton's format
    response: Statistics

  - method: get
    paths: { listModels: /v1/models }
    tag: Models
    summary: List the models, for OpenAI's and KServe's clients
    response: ModelList
  - method: get
    paths:
      getModel: "/v1/models/{model}"
      getVersion: "/v1/models/{model}/versions/{version}"
    tag: Models
    summary: Whether a model exists and is ready, for OpenAI's and KServe's clients
    response: Model
  - method: get
    paths:
      getModelOpenApi: "/v1/models/{model}/openapi.json"
      getVersionOpenApi: "/v1/models/{model}/versions/{version}/openapi.json"
    tag: Models
    summary: The OpenAPI document of a model, with its fields and an example
    response: OpenApi
  - method: get
    paths: { listModelNames: /v2/models }
    tag: Models
    summary: List the names of the models
    response: ModelNames
  - method: get
    paths:
      getMetadata: "/v2/models/{model}"
      getVersionMetadata: "/v2/models/{model}/versions/{version}"
    tag: Models
    summary: The inputs, outputs and ready versions of a model
    response: ModelMetadata
  - method: get
    paths:
      getConfig: "/v2/models/{model}/config"
      getVersionConfig: "/v2/models/{model}/versions/{version}/config"
    tag: Models
    summary: The settings of a model, in Triton's format
    response: ModelConfig
  - method: get
    paths:
      isModelReady: "/v2/models/{model}/ready"
      isVersionReady: "/v2/models/{model}/versions/{version}/ready"
      pingModel: "/v1/models/{model}/ping"
      getModelHealth: "/v1/models/{model}/health"
      getModelReadyz: "/v1/models/{model}/readyz"
    tag: Models
    summary: Succeeds if the model can serve, and otherwise returns 503
    response: ModelReadiness
  - method: get
    paths: { getBentoSchema: "/v1/models/{model}/schema.json" }
    tag: Models
    summary: The method of the model's BentoML service, for BentoML's client
  - method: post
    paths:
      listVersions: /v2/repository/index
      listRepositoryVersions: "/v2/repository/{repository}/index"
    tag: Models
    summary: List every version with its state, in Triton's format
    response: RepositoryIndex
  - method: post
    paths:
      loadModel: "/v2/repository/models/{model}/load"
      loadRepositoryModel: "/v2/repository/{repository}/models/{model}/load"
    tag: Models
    summary: Wait until a pushed model can serve
    response: ModelLoaded

  - method: get
    paths: { getServerMetadata: /v2 }
    tag: Server
    summary: The server's name, version and protocol extensions
    response: ServerMetadata
  - method: get
    paths: { getOpenApi: /openapi.json }
    tag: Server
    summary: This document
    response: OpenApi
  - method: get
    paths: { getRoot: "/", isLive: /v2/health/live, livez: /livez }
    tag: Server
    summary: Succeeds while the process runs
  - method: get
    paths: { isReady: /v2/health/ready, readyz: /readyz }
    tag: Server
    summary: Succeeds if the node is ready for predictions
    responses:
      "503": { description: The node is not ready. }
  - method: get
    paths: { getScale: /v1/cluster/scale }
    tag: Server
    summary: The number of nodes that the cluster needs, for an autoscaler. Returns 503 while it is unknown
    response: Scale
  - method: post
    paths: { startAutomation: "/v1/automations/{name}" }
    tag: Server
    summary: Start a run of an automation. A webhook signature of GitHub or MLflow can replace the token
    responses:
      "200":
        description: The event starts no run.
        content: { application/json: { schema: { $ref: "#/components/schemas/AutomationRun" } } }
      "202":
        description: The run has started.
        content: { application/json: { schema: { $ref: "#/components/schemas/AutomationRun" } } }

  - method: post
    paths: { startJobRun: "/v1/jobs/{job}/runs" }
    tag: Jobs
    summary: Start a run of a job, or join the one with the same run id
    request: JobRunRequest
    responses:
      "200":
        description: The run with this id is going on, or done.
        content: { application/json: { schema: { $ref: "#/components/schemas/JobRun" } } }
      "202":
        description: The run has started, or is tried again.
        content: { application/json: { schema: { $ref: "#/components/schemas/JobRun" } } }
      "409":
        description: The run id belongs to another date, or the job does not allow the request.
        content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
  - method: get
    paths: { listJobRuns: "/v1/jobs/{job}/runs" }
    tag: Jobs
    summary: List the runs of a job, the newest first
    response: JobRuns
  - method: get
    paths: { getJobRun: "/v1/jobs/{job}/runs/{run}" }
    tag: Jobs
    summary: Show a run. The status is 200 even if the run has failed
    response: JobRun
  - method: post
    paths: { cancelJobRun: "/v1/jobs/{job}/runs/{run}/cancel" }
    tag: Jobs
    summary: Cancel a run. Returns 409 once it commits or is over
    response: JobRun

components:
  securitySchemes:
    token: { type: http, scheme: bearer, description: A token of Starling or of your identity provider. }

  parameters:
    model: { name: model, in: path, required: true, schema: { type: string } }
    version: { name: version, in: path, required: true, description: A label or a number., schema: { type: string } }
    repository: { name: repository, in: path, required: true, description: Any name., schema: { type: string } }
    name: { name: name, in: path, required: true, schema: { type: string } }
    job: { name: job, in: path, required: true, schema: { type: string } }
    run: { name: run, in: path, required: true, description: The run's `id` or its `runId`., schema: { type: string } }
    key:
      name: x-starling-key
      in: header
      description: The routing key. Requests with the same key get the same version.
      schema: { type: string }
    factors:
      name: factors
      in: query
      description: Explain each prediction with this many features, if the model declares factors.
      schema: { type: integer, minimum: 0 }
    wait:
      name: wait
      in: query
      description: Respond only when the feedback is replicated.
      schema: { type: string, enum: [counted] }

  headers:
    x-starling-decision: { description: "The prediction id, for feedback.", schema: { type: string } }
    x-starling-version: { description: The label of the version that made the prediction., schema: { type: string } }
    x-starling-epoch: { description: The route revision that chose the version., schema: { type: integer } }

  responses:
    Error:
      description: >-
        400 for invalid input, 401 or 403 for a missing token or role, 404 for an unknown model, 413 for a body that is
        too large, 429 under overload, 500 if the model failed, 503 if it is unavailable, and 504 after a timeout.
        A Python model may decline a request with 400 or 422.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }

  schemas:
    Error:
      type: object
      required: [error]
      properties:
        error:
          anyOf:
            - { type: string }
            - { type: object, required: [message], properties: { message: { type: string } } }
    Parameters:
      type: object
      description: Request parameters, such as routing_key, priority and those of the model.
      additionalProperties: { type: [string, number, boolean] }

    Row: { type: object, description: The model's fields by name. }
    RowValues: { description: A row without names for a model with one input. }
    Prediction: { type: object, description: The model's outputs and pass-through fields by name. }
    PredictRequest:
      anyOf:
        - { $ref: "#/components/schemas/Row" }
        - { type: array, minItems: 1, items: { $ref: "#/components/schemas/Row" } }
        - { $ref: "#/components/schemas/Envelope" }
    PredictResponse:
      description: The response has the form of the request.
      anyOf:
        - { $ref: "#/components/schemas/Prediction" }
        - { type: array, items: { $ref: "#/components/schemas/Prediction" } }
        - { $ref: "#/components/schemas/Predictions" }
        - { type: object, required: [outputs], properties: { outputs: {} } }
    Envelope:
      type: object
      description: Rows under exactly one of the keys instances, dataframe_records, dataframe_split and inputs.
      oneOf:
        - required: [instances]
        - required: [dataframe_records]
        - required: [dataframe_split]
        - required: [inputs]
      properties:
        instances:
          anyOf:
            - { type: array, minItems: 1, items: { $ref: "#/components/schemas/Row" } }
            - { type: array, minItems: 1, items: { $ref: "#/components/schemas/RowValues" } }
        dataframe_records: { type: array, minItems: 1, items: { $ref: "#/components/schemas/Row" } }
        dataframe_split:
          type: object
          required: [data]
          properties:
            columns: { type: array, items: { type: string } }
            data: { type: array, minItems: 1, items: { type: array, items: {} } }
            index: { type: array, items: {} }
          additionalProperties: false
        inputs: { description: "An object with a list of values for each field, or a list of rows.", type: [object, array] }
        parameters: { $ref: "#/components/schemas/Parameters" }
        params: { $ref: "#/components/schemas/Parameters" }
        id: { type: string }
    Predictions:
      type: object
      required: [predictions]
      properties:
        predictions: { description: "For each row, the value of the only output or an object with all outputs." }

    DataType:
      type: string
      enum: [BOOL, UINT8, UINT16, UINT32, UINT64, INT8, INT16, INT32, INT64, FP16, BF16, FP32, FP64, BYTES]
    Tensor:
      type: object
      required: [name, datatype, shape, data]
      properties:
        name: { type: string }
        datatype: { $ref: "#/components/schemas/DataType" }
        shape: { type: array, items: { type: integer, minimum: 0 } }
        data: { type: array, description: "The elements in row-major order, flat or nested.", items: {} }
        parameters: { type: object }
    InferenceRequest:
      type: object
      required: [inputs]
      properties:
        id: { type: string }
        parameters: { $ref: "#/components/schemas/Parameters" }
        inputs: { type: array, items: { $ref: "#/components/schemas/Tensor" } }
        outputs:
          type: array
          items: { type: object, required: [name], properties: { name: { type: string }, parameters: { type: object } } }
    InferenceResponse:
      type: object
      required: [model_name, outputs]
      properties:
        model_name: { type: string }
        model_version: { type: string }
        id: { type: string }
        parameters: { type: object }
        outputs: { type: array, items: { $ref: "#/components/schemas/Tensor" } }

    EmbeddingsRequest:
      type: object
      required: [model, input]
      properties:
        model: { type: string }
        input: { anyOf: [{ type: string }, { type: array, minItems: 1, items: { type: string } }] }
        encoding_format: { type: string, enum: [float, base64] }
        dimensions: { type: integer, minimum: 1 }
        prompt_name: { type: string }
        input_type: { type: string }
    Embeddings:
      type: object
      required: [data]
      properties:
        object: { type: string }
        model: { type: string }
        usage: { type: object }
        data:
          type: array
          items:
            type: object
            required: [index, embedding]
            properties:
              object: { type: string }
              index: { type: integer }
              embedding: { anyOf: [{ type: array, items: { type: number } }, { type: string }] }
    RerankRequest:
      type: object
      required: [model, query, documents]
      properties:
        model: { type: string }
        query: { type: string }
        documents: { type: array, items: { type: string } }
        top_n: { type: integer, minimum: 0 }
        return_documents: { type: boolean }
    Ranking:
      type: object
      required: [results]
      properties:
        results:
          type: array
          items:
            type: object
            required: [index, relevance_score]
            properties:
              index: { type: integer }
              relevance_score: { type: number }
              document: { type: object, properties: { text: { type: string } } }

    Feedback:
      type: object
      description: Names a prediction by decision, or by request_id and model. It has one of value, label and flag.
      properties:
        decision: { type: string, description: The prediction id. }
        request_id: { type: [string, integer] }
        model: { type: string }
        row: { type: integer, minimum: 0, description: "The row of the request, counted from 0." }
        value: { type: number }
        label: { type: string }
        flag: { type: boolean }
        item: { type: string, description: "The id of an item of a ranked response, in place of `row`. A success also rewards the request." }
        label_only: { type: boolean, description: The label is no reward for an experiment. }
        metric: { type: string, description: The guardrail metric that the value belongs to. }
        unit: { type: string, description: "The unit of the experiment, if it is not the routing key." }
        retract: { type: boolean, description: Withdraws earlier feedback. }
        observed_at: { type: string, format: date-time }
      additionalProperties: false
    FeedbackRequest:
      anyOf:
        - { $ref: "#/components/schemas/Feedback" }
        - { type: array, items: { $ref: "#/components/schemas/Feedback" } }
    Receipt:
      type: object
      required: [verdict, counted]
      properties:
        verdict:
          type: string
          enum: [recorded, not_in_experiment, duplicate, retracted, stored, out_of_range, invalid, unknown, late]
        counted: { type: boolean }
        reason: { type: string }
    FeedbackResponse:
      anyOf:
        - { $ref: "#/components/schemas/Receipt" }
        - type: object
          required: [results]
          properties: { results: { type: array, items: { $ref: "#/components/schemas/Receipt" } } }
    Query:
      type: object
      required: [sql]
      properties:
        sql: { type: string, examples: ["SELECT 1 AS one"] }
        format: { type: string, enum: [json, csv, parquet, table], default: json }
        timeout_seconds: { type: integer, minimum: 1 }
        allow_missing: { type: boolean, default: false, description: Succeed even if the rows of a node cannot be read. }
      additionalProperties: false
    Statistics:
      type: object
      required: [model_stats]
      properties:
        model_stats:
          type: array
          items:
            type: object
            properties:
              name: { type: string }
              version: { type: string }
              inference_count: { type: integer }
              execution_count: { type: integer }
              inference_stats: { type: object }
              batch_stats: { type: array, items: { type: object } }

    Model:
      type: object
      required: [id]
      properties:
        id: { type: string }
        object: { type: string }
        created: { type: integer }
        owned_by: { type: string }
        name: { type: string }
        ready: { type: boolean }
    ModelList:
      type: object
      required: [data, models]
      properties:
        object: { type: string }
        data: { type: array, items: { $ref: "#/components/schemas/Model" } }
        models: { type: array, items: { type: string } }
    ModelNames:
      type: object
      required: [models]
      properties: { models: { type: array, items: { type: string } } }
    TensorMetadata:
      type: object
      required: [name, datatype, shape]
      properties:
        name: { type: string }
        datatype: { $ref: "#/components/schemas/DataType" }
        shape: { type: array, description: A dynamic axis has the length -1., items: { type: integer } }
    ModelMetadata:
      type: object
      required: [name, inputs, outputs]
      properties:
        name: { type: string }
        versions: { type: array, items: { type: string } }
        platform: { type: string }
        inputs: { type: array, items: { $ref: "#/components/schemas/TensorMetadata" } }
        outputs: { type: array, items: { $ref: "#/components/schemas/TensorMetadata" } }
        properties: { type: object }
    ModelConfig:
      type: object
      properties:
        name: { type: string }
        max_batch_size: { type: integer }
        input: { type: array, items: { type: object } }
        output: { type: array, items: { type: object } }
    ModelReadiness:
      type: object
      properties: { name: { type: string }, ready: { type: boolean } }
    ModelLoaded:
      type: object
      properties: { name: { type: string }, load: { type: boolean } }
    RepositoryIndex:
      type: array
      items:
        type: object
        required: [name, version, state]
        properties:
          name: { type: string }
          version: { type: string }
          state: { type: string, enum: [READY, LOADING, UNAVAILABLE] }
          reason: { type: string }
    ServerMetadata:
      type: object
      required: [name, version, extensions]
      properties:
        name: { type: string }
        version: { type: string }
        extensions: { type: array, items: { type: string } }
    Scale:
      type: object
      required: [nodesWanted, nodes, nonVotingWanted]
      properties: { nodesWanted: { type: integer }, nodes: { type: integer }, nonVotingWanted: { type: integer } }
    AutomationRun:
      type: object
      required: [run]
      properties:
        run: { description: "The id of the run, or null." }
        reason: { type: string }
    JobRunRequest:
      type: object
      additionalProperties: false
      properties:
        for: { type: string, description: "A date or an RFC 3339 time, which fills the job's placeholders. Default: now." }
        runId: { type: string, maxLength: 250, description: Your own id. A repeated request joins the same run. }
    JobRun:
      type: object
      required: [job, id, for, state, rows, badRows]
      properties:
        job: { type: string }
        id: { type: string }
        runId: { type: [string, "null"] }
        for: { type: string, format: date-time }
        state: { type: string, enum: [waiting, planning, scoring, committing, done, failed, cancelled] }
        rows: { type: integer }
        badRows: { type: integer }
        firstBadRows: { type: array, items: { type: string }, description: Place and cause of up to three bad rows. }
        badRowsAt: { type: [string, "null"], description: The folder or table that has the bad rows of a run that is done. }
        expectedRows: { type: [integer, "null"] }
        version: { type: [string, "null"], description: The version of the model. }
        output: { type: [string, "null"], description: The job's `to` with its placeholders filled. }
        error: { type: [string, "null"], description: Why the run has failed or was cancelled. }
        replacedBy: { type: string, description: The id of the run that has replaced this one. }
        began: { type: [string, "null"], format: date-time }
        ended: { type: [string, "null"], format: date-time }
        warning: { type: string }
    JobRuns:
      type: object
      required: [runs]
      properties:
        runs: { type: array, items: { $ref: "#/components/schemas/JobRun" } }
    OpenApi: { type: object, required: [openapi, info, paths] }
