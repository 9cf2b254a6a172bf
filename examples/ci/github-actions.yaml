# Train on a cluster every night, keep the model, and fail when it scores less than spec.evaluation.minReturn.
#
# Copy it to .github/workflows/ in the repository that has your galarun.yaml and your code. It needs:
#
#   the variable GALA_SOURCE   where pip finds GALA: git+URL@COMMIT, of the version that the operator has
#   the secret KUBECONFIG      a kubeconfig whose user may get, create, patch and delete galaruns, create
#                              secrets, get and list pods, get pods/log, and get and create pods/portforward
#   the secrets AWS_*          only if the run has an S3 storage, from which its results are downloaded
name: train
on:
  schedule:
    - cron: "0 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  train:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    env:
      FILE: galarun.yaml
      RUN: nightly-${{ github.run_id }}-${{ github.run_attempt }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      - name: Install the command line
        run: pip install "gala-rl[cluster,report] @ ${GALA_SOURCE:?set the repository variable GALA_SOURCE}"
        env:
          GALA_SOURCE: ${{ vars.GALA_SOURCE }}
      - name: Log in to the cluster
        run: |
          install -m 600 /dev/null "$RUNNER_TEMP/kubeconfig"
          printf '%s' "${CONFIG:?set the repository secret KUBECONFIG}" > "$RUNNER_TEMP/kubeconfig"
          echo "KUBECONFIG=$RUNNER_TEMP/kubeconfig" >> "$GITHUB_ENV"
        env:
          CONFIG: ${{ secrets.KUBECONFIG }}
      - name: Train
        # Exit code 0: succeeded. 1: failed, which includes a low score. 2: rejected. 124: timed out.
        # The deadline ends the run even if this job is cancelled.
        run: >-
          gala submit "$FILE" --name "$RUN" --set spec.runPolicy.activeDeadlineSeconds=18000
          --follow --timeout 320m --output runs
          --summary-json summary.json --summary-markdown "$GITHUB_STEP_SUMMARY"
        env:
          AWS_ACCESS_KEY_ID: ${{ secrets.AWS_ACCESS_KEY_ID }}
          AWS_SECRET_ACCESS_KEY: ${{ secrets.AWS_SECRET_ACCESS_KEY }}
          AWS_REGION: ${{ secrets.AWS_REGION || 'us-east-1' }}
      - name: Show the logs
        if: failure()
        run: gala logs "$RUN" --tail 50
      - name: Keep the model, the report and the summary
        id: keep
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ env.RUN }}
          path: |
            runs/${{ env.RUN }}
            summary.json
          if-no-files-found: ignore
      - name: Delete the run
        # Only once its model is safe. Any other run stays in the cluster, for `gala status` and `gala fetch`.
        if: >-
          always() && steps.keep.outcome == 'success'
          && hashFiles(format('runs/{0}/final/model.safetensors', env.RUN)) != ''
        run: kubectl delete galarun "$RUN" --ignore-not-found --wait=false
