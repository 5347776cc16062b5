-- The newest label of each prediction row. It reads the tables `sent_labels`, `sent_feedback` and `logged`.
--
-- `packed` holds a whole label in one string that sorts by age, because `max` of a string is six times as fast as a
-- window function and can spill to disk. Its fields have fixed widths, and times are in microseconds:
--   1-20 time for ordering   21-40 arrival   41-60 time   61 retracted   62-91 value   92- label
WITH sent AS (
  SELECT model, decision, request_id, "row", value, label, retracted,
         coalesce(observed_at, time) AS time, CAST(time AS BIGINT) AS arrived,
         -- A label with a time in the future could otherwise never be corrected.
         CASE WHEN observed_at < time THEN observed_at ELSE time END AS ordered_at
  FROM sent_labels
  UNION ALL
  -- Feedback with `observed_at` is in both tables. Only the copy above knows its arrival, and it must win.
  SELECT f.model, f.decision, CAST(NULL AS VARCHAR) AS request_id, CAST(NULL AS INT) AS "row", f.value, f.label,
         f.retracted, f.time, 0 AS arrived, f.time AS ordered_at
  FROM (SELECT decision, observed_at FROM sent_labels WHERE observed_at > time) AS postdated
  RIGHT ANTI JOIN sent_feedback AS f ON postdated.decision = f.decision AND postdated.observed_at = f.time
  WHERE f.metric IS NULL AND f.verdict NOT IN ('invalid', 'unknown')
), packed AS (
  SELECT model, decision, request_id, "row", arrived,
         concat(lpad(CAST(CAST(ordered_at AS BIGINT) AS VARCHAR), 20, '0'),
                lpad(CAST(arrived AS VARCHAR), 20, '0'),
                lpad(CAST(CAST(time AS BIGINT) AS VARCHAR), 20, '0'),
                CASE WHEN retracted THEN 'R' WHEN label IS NULL THEN 'V' ELSE 'L' END,
                rpad(coalesce(CAST(value AS VARCHAR), ''), 30, ' '),
                label) AS packed
  FROM sent
  WHERE retracted OR value IS NOT NULL OR label IS NOT NULL
), requests AS (
  -- Any row stands for its request, because the first one may have been erased.
  SELECT DISTINCT model, request_id, CAST(time AS BIGINT) AS made_at,
         concat(lpad(CAST(CAST(time AS BIGINT) AS VARCHAR), 20, '0'), decision) AS made
  FROM logged
  WHERE request_id IS NOT NULL AND outcome = 'OK'
), resolved AS (
  SELECT model, decision, "row", packed FROM packed WHERE decision IS NOT NULL
  UNION ALL
  -- If requests share an id, the label belongs to the last one before it, or else to the first one after it.
  SELECT l.model, substr(coalesce(max(CASE WHEN r.made_at <= l.arrived THEN r.made END), min(r.made)), 21) AS decision,
         l."row", l.packed
  FROM packed AS l JOIN requests AS r ON l.model = r.model AND l.request_id = r.request_id
  WHERE {has_request_ids} AND l.request_id IS NOT NULL
  GROUP BY l.model, l.request_id, l."row", l.packed
), by_row AS (
  SELECT model, decision, coalesce("row", CAST(0 AS INT)) AS "row", packed FROM resolved
  UNION ALL
  -- A label without a row belongs to every row of its request.
  SELECT l.model, l.decision, p."row", l.packed
  FROM resolved AS l JOIN logged AS p ON l.decision = p.decision
  WHERE {has_further_rows} AND l."row" IS NULL AND p."row" > 0
), newest AS (
  SELECT model, decision, "row", max(packed) AS packed FROM by_row GROUP BY model, decision, "row"
), unpacked AS (
  SELECT model, decision, "row", CAST(substr(packed, 41, 20) AS BIGINT) AS time,
         TRY_CAST(rtrim(substr(packed, 62, 30)) AS DOUBLE) AS value,
         CASE WHEN substr(packed, 61, 1) = 'L' THEN substr(packed, 92) END AS label
  FROM newest
  WHERE substr(packed, 61, 1) <> 'R'
)
SELECT arrow_cast(time, 'Timestamp(Microsecond, Some("UTC"))') AS time,
       arrow_cast(decision, 'Utf8') AS decision, "row", arrow_cast(model, 'Utf8') AS model,
       -- A class such as '1' is a number too, but 'inf' and 'NaN' are only names.
       coalesce(value, CASE WHEN abs(TRY_CAST(label AS DOUBLE)) <= 1e308 THEN TRY_CAST(label AS DOUBLE) END) AS value,
       arrow_cast(label, 'Utf8') AS label
FROM unpacked
